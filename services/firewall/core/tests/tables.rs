//! What files mean for packets, case by case: see `tests/data`.

use crate::support;

macro_rules! tables {
    ($($name:ident,)*) => {
        const TABLES: &[&str] = &[$(stringify!($name),)*];
        $(
            #[test]
            fn $name() {
                support::run(stringify!($name), include_str!(concat!("data/", stringify!($name), ".txt")));
            }
        )*
    };
}

tables! {
    nobody_is_locked_out,
    rules_of_nodes,
    rules_of_guests,
    names,
    mistakes,
    invalid_lines,
}

#[test]
fn every_table_is_run() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data");
    let files =
        std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    for file in files.filter(|file| file.ends_with(".txt")) {
        assert!(TABLES.contains(&file.trim_end_matches(".txt")), "{file} is not in the list");
    }
}
