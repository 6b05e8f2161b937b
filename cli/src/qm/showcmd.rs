//! `qm showcmd`.

use quorate_proto::guest::v1 as api;
use serde_json::json;

use crate::{client::Client, error::Error, output::Output};

/// Print the QEMU command line of a VM's next start.
#[derive(Debug, clap::Args)]
pub(crate) struct ShowcmdArgs {
    /// VM ID
    vmid: u32,
    /// Put each option on a line of its own
    #[arg(long)]
    pretty: bool,
}

pub(super) async fn showcmd(args: &ShowcmdArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.storage_request(api::GetCommandLineRequest { vmid: args.vmid });
    let words = client.guests().get_command_line(request).await?.into_inner().words;
    out.answer(&json!({ "words": words }), || for_shell(&words, args.pretty))
}

fn for_shell(words: &[String], pretty: bool) -> String {
    let mut text = String::new();
    for word in words {
        if !text.is_empty() {
            text.push_str(if pretty && word.starts_with('-') { " \\\n  " } else { " " });
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.,:=+/".contains(&byte);
        if !word.is_empty() && word.bytes().all(is_plain) {
            text.push_str(word);
        } else {
            text.push_str(&format!("'{}'", word.replace('\'', r"'\''")));
        }
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_a_shell() {
        let words = ["qemu", "-name", "it's $a", "-m", "16", ""].map(str::to_owned);
        assert_eq!(for_shell(&words, false), "qemu -name 'it'\\''s $a' -m 16 ''\n");
        assert_eq!(for_shell(&words, true).lines().nth(2), Some("  -m 16 ''"));
    }
}
