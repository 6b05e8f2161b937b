//! `.rrd`: the newest metrics, one line for each key, in pmxcfs's layout.

use bytes::Bytes;

/// How many columns the format of a key has; for a later format, the newest that is known. `None` for other keys.
fn columns(key: &str) -> Option<usize> {
    match key.split_once('/')?.0 {
        "pve2-node" | "pve2.3-vm" => Some(15),
        format if format.starts_with("pve-node-") || format.starts_with("pve-vm-") => Some(22),
        format if format == "pve2-storage" || format.starts_with("pve-storage-") => Some(3),
        _ => None,
    }
}

/// Renders the file. `metrics` must be sorted by key.
pub(crate) fn rrd<'a>(metrics: impl Iterator<Item = (&'a str, &'a Bytes)>) -> Vec<u8> {
    let mut text = Vec::new();
    for (key, values) in metrics {
        text.extend_from_slice(key.as_bytes());
        let mut values: Vec<&[u8]> = values.split(|byte| *byte == b':').collect();
        if let Some(count) = columns(key) {
            values.resize(count, b"U");
        }
        for value in values {
            text.push(b':');
            text.extend_from_slice(value);
        }
        text.push(b'\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_a_line() {
        let metrics =
            [("pve2-node/node1", Bytes::from_static(b"86400:c:1")), ("pve2.3-vm/100", "9:web".into())];
        let text = rrd(metrics.iter().map(|(key, values)| (*key, values)));
        assert_eq!(
            String::from_utf8(text).expect("text"),
            "pve2-node/node1:86400:c:1:U:U:U:U:U:U:U:U:U:U:U:U\npve2.3-vm/100:9:web:U:U:U:U:U:U:U:U:U:U:U:U:U\n"
        );
    }

    #[test]
    fn a_later_format_is_cut_and_a_foreign_key_is_left_alone() {
        let values = Bytes::from(["1"; 30].join(":"));
        for (key, count) in
            [("pve-node-10.0/a", 22), ("pve-vm-9.0/100", 22), ("pve-storage-9.1/a/b", 3), ("own/a", 30)]
        {
            let text = String::from_utf8(rrd(std::iter::once((key, &values)))).expect("text");
            assert_eq!(text, format!("{key}{}\n", ":1".repeat(count)));
        }
    }
}
