//! Tables: plain columns, and the bordered tables of the commands that have them in Proxmox VE.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{OutputOptions, printable};

/// The left, fill, middle and right characters of: the top, a row, the line below the header, the line between rows, the bottom.
type Borders = [[char; 4]; 5];
const UNICODE: Borders = [
    ['┌', '─', '┬', '┐'],
    ['│', ' ', '│', '│'],
    ['╞', '═', '╪', '╡'],
    ['├', '─', '┼', '┤'],
    ['└', '─', '┴', '┘'],
];
const ASCII: Borders = [
    ['+', '-', '+', '+'],
    ['|', ' ', '|', '|'],
    ['+', '=', '+', '+'],
    ['+', '-', '+', '+'],
    ['+', '-', '+', '+'],
];

/// The header of a table, unless `--noheader` is given.
pub(crate) fn header<T>(header: T) -> Option<T> {
    (!OutputOptions::active().noheader).then_some(header)
}

/// Lays rows out in [`columns`] below a header.
pub(crate) fn tabulate(titles: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let titles = header(titles.iter().map(|title| (*title).to_owned()).collect());
    columns(&titles.into_iter().chain(rows).collect::<Vec<_>>())
}

/// Lays rows out in columns: left-aligned, two spaces between, nothing behind the last.
pub(crate) fn columns(rows: &[Vec<String>]) -> String {
    padded(rows).iter().map(|cells| format!("{}\n", cells.join("  ").trim_end())).collect()
}

/// The rows with each cell as wide as the widest of its column.
fn padded(rows: &[Vec<String>]) -> Vec<Vec<String>> {
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();
    rows.iter()
        .map(|row| row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect())
        .collect()
}

/// Like [`tabulate`], but with borders unless `--noborder` is given. A table without rows is empty.
pub(crate) fn bordered(titles: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()));
    let is_unicode = locale.is_none_or(|name| name.to_ascii_lowercase().replace('-', "").contains("utf8"));
    let borders = if is_unicode { UNICODE } else { ASCII };
    draw(titles, rows.into_iter().collect(), OutputOptions::active(), borders)
}

fn draw(titles: &[&str], mut rows: Vec<Vec<String>>, options: OutputOptions, borders: Borders) -> String {
    if rows.is_empty() {
        return String::new();
    }
    if !options.noheader {
        rows.insert(0, titles.iter().map(|title| (*title).to_owned()).collect());
    }
    if options.noborder {
        // One space, as in Proxmox VE, so that `cut` finds the same fields.
        return padded(&rows).iter().map(|cells| format!("{}\n", cells.join(" ").trim_end())).collect();
    }
    let [top, sides, below_header, between, bottom] = borders;
    let line = |[left, fill, middle, right]: [char; 4], cells: &[String]| {
        format!("{left}{fill}{}{fill}{right}\n", cells.join(&format!("{fill}{middle}{fill}")))
    };
    let rows = padded(&rows);
    let rule = |border: [char; 4]| {
        line(
            border,
            &rows[0].iter().map(|cell| cell.chars().map(|_| border[1]).collect()).collect::<Vec<_>>(),
        )
    };
    let above = |index| match index {
        0 => top,
        1 if !options.noheader => below_header,
        _ => between,
    };
    rows.iter()
        .enumerate()
        .map(|(index, row)| rule(above(index)) + &line(sides, row))
        .chain([rule(bottom)])
        .collect()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text).into_owned(),
        other => other.to_string(),
    }
}

/// Objects as a [`bordered`] table with a column for each of `keys`.
pub(super) fn of_objects(keys: &[&str], objects: &[Value]) -> String {
    let titles: Vec<_> = keys.iter().map(|key| printable(key)).collect();
    let rows = objects.iter().map(|object| keys.iter().map(|key| cell(&object[key])).collect());
    bordered(&titles.iter().map(AsRef::as_ref).collect::<Vec<_>>(), rows)
}

/// An object as a [`bordered`] table of keys and values, a list of objects as one with a column for each key, and others as lines.
pub(crate) fn table_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Object(members) => {
            let members = members.iter().filter(|(_, value)| !value.is_null());
            bordered(
                &["key", "value"],
                members.map(|(key, value)| vec![printable(key).into_owned(), cell(value)]),
            )
        }
        Value::Array(entries) if entries.iter().all(Value::is_object) => {
            let keys: BTreeSet<&str> = entries
                .iter()
                .filter_map(Value::as_object)
                .flat_map(|entry| entry.keys().map(String::as_str))
                .collect();
            of_objects(&Vec::from_iter(keys), entries)
        }
        Value::Array(entries) => entries.iter().map(|entry| cell(entry) + "\n").collect(),
        scalar => cell(scalar) + "\n",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        assert_eq!(
            tabulate(&["ID", "EXPIRES"], [vec!["abcdef".into(), "never".into()]]),
            "ID      EXPIRES\nabcdef  never\n"
        );
    }

    #[test]
    fn the_borders_and_the_header_can_each_be_omitted() {
        let drawn = |noborder, noheader, borders| {
            let rows = [["a", "1"], ["ü", ""]].map(|row| row.map(str::to_owned).to_vec()).to_vec();
            draw(
                &["id", "n"],
                rows,
                OutputOptions { noborder, noheader, ..OutputOptions::default() },
                borders,
            )
        };
        let whole = "┌────┬───┐\n│ id │ n │\n╞════╪═══╡\n│ a  │ 1 │\n├────┼───┤\n│ ü  │   │\n└────┴───┘\n";
        assert_eq!(drawn(false, false, UNICODE), whole);
        assert_eq!(drawn(false, true, ASCII), "+---+---+\n| a | 1 |\n+---+---+\n| ü |   |\n+---+---+\n");
        assert_eq!(drawn(true, false, UNICODE), "id n\na  1\nü\n");
        assert_eq!(drawn(true, true, UNICODE), "a 1\nü\n");
    }

    #[test]
    fn user_text_stays_in_its_cell_and_an_empty_list_prints_nothing() {
        let table = table_of(&json!([{ "id": 1, "name": "a\nb: c" }, { "id": 22, "n": [1] }]));
        assert!(
            table.lines().count() == 7 && table.contains(" a\\nb: c ") && table.contains(" [1] "),
            "{table}"
        );
        assert_eq!(
            [json!([]), json!(null), json!(["a", 1])].map(|value| table_of(&value)),
            ["", "", "a\n1\n"]
        );
    }
}
