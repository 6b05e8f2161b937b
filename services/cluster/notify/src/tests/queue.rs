//! The queue's bounds and files.

use std::fs;

use super::*;
use crate::queue::{DAY_SECONDS, PER_TARGET_MAX, Queue};

const CONFIG: &str = "sendmail: a\n\tmailto root\nmatcher: m\n\ttarget a\n";
const MESSAGE: &str = include_str!("../../tests/data/message-v1.json");

fn reasons(queue: &mut Queue, now: u64) -> String {
    queue.findings("n1", now).into_iter().map(|finding| finding.reason).collect()
}

#[test]
fn version_1_is_read_and_newer_or_damaged_files_are_kept_and_reported() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(format!("{name}.json"));
    fs::write(file("config"), include_str!("../../tests/data/config-v1.json")).unwrap();
    fs::write(file("ledger"), include_str!("../../tests/data/ledger-v1.json")).unwrap();
    for (name, content) in [("1", MESSAGE), ("2", r#"{"format_version":2}"#), ("3", "{")] {
        fs::write(file(name), content).unwrap();
    }
    let mut queue = Queue::open(directory.path().into());
    for key in ["known", "new", "new"] {
        queue.submit(&sample(), &[], Some(key.to_owned()));
    }
    assert_eq!(queue.heads()[0].1.notification.title, "Backup failed");
    let found = reasons(&mut queue, 0);
    assert!(["newer version", "(2 queued)", "(2 in all)"].iter().all(|it| found.contains(it)), "{found}");
    fs::remove_file(file("2")).unwrap();
    assert!(reasons(&mut queue, 0).contains("3.json is damaged"));
}

#[test]
fn the_oldest_message_is_dropped_when_the_queue_is_full_or_it_expires() {
    let directory = tempfile::tempdir().unwrap();
    for id in 1..=PER_TARGET_MAX {
        let content = if id > 2 { MESSAGE.replace("36000", "200000") } else { MESSAGE.to_owned() };
        fs::write(directory.path().join(format!("{id}.json")), content).unwrap();
    }
    let mut queue = Queue::open(directory.path().into());
    queue.configure(sources(CONFIG, ""), 0);
    queue.submit(&sample(), &[], None);
    assert_eq!((queue.heads()[0].0, queue.status("a").0), (2, PER_TARGET_MAX));
    assert!(reasons(&mut queue, 0).contains("the queue was full"));
    queue.failed("a", "down", 4 * DAY_SECONDS);
    assert_eq!((queue.heads()[0].0, queue.status("a").0), (3, PER_TARGET_MAX - 2));
    assert!(reasons(&mut queue, 4 * DAY_SECONDS).contains("expired"));
    queue.delivered(3, "a");
    assert_eq!(reasons(&mut queue, 5 * DAY_SECONDS), "");
}

#[test]
fn the_matchers_get_a_message_without_a_valid_recipient() {
    let directory = tempfile::tempdir().unwrap();
    let mut queue = Queue::open(directory.path().into());
    queue.configure(sources(CONFIG, ""), 0);
    queue.submit(&sample(), &["root@pam".to_owned()], None);
    assert!(queue.status("a").0 == 1 && reasons(&mut queue, 0).contains("no valid address"));
    queue.submit(&sample(), &vec!["root".to_owned(); 65], None);
    assert!(queue.heads()[0].1.mailto.len() == 64 && reasons(&mut queue, 0).contains("first 64"));
}

#[test]
fn messages_outlast_a_disk_error_a_missing_configuration_and_a_syntax_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("queue");
    fs::write(&path, "not a directory").unwrap();
    let mut queue = Queue::open(path.clone());
    queue.submit(&sample(), &[], None);
    queue.configure(sources(CONFIG, ""), 0);
    assert!(reasons(&mut queue, 0).contains("cannot write"));
    fs::remove_file(&path).unwrap();
    assert_eq!(reasons(&mut queue, 0), "");

    let mut queue = Queue::open(path);
    queue.configure(sources("typo", ""), 0);
    queue.submit(&sample(), &[], None);
    assert!(queue.status("a").0 == 2 && reasons(&mut queue, 0).contains("line 1"));
    queue.configure(Sources::default(), 0);
    assert!(queue.heads().is_empty() && reasons(&mut queue, 0).is_empty());
}

#[test]
fn a_full_queue_drops_backup_results_first() {
    let directory = tempfile::tempdir().unwrap();
    let mut queue = Queue::open(directory.path().into());
    queue.configure(sources(CONFIG, ""), 0);
    queue.submit(&sample(), &[], None);
    let mut backup = sample();
    backup.fields.insert("type".to_owned(), "vzdump".to_owned());
    for _ in 0..PER_TARGET_MAX {
        queue.submit(&backup, &[], None);
    }
    assert_eq!((queue.heads()[0].0, queue.status("a").0), (1, PER_TARGET_MAX));
}

#[test]
fn a_backlog_outlasts_the_address_of_root() {
    let directory = tempfile::tempdir().unwrap();
    let mut queue = Queue::open(directory.path().into());
    let emails = BTreeMap::from([("root@pam".to_owned(), "root@example.org".to_owned())]);
    queue.configure(Sources { emails, ..Sources::default() }, 0);
    queue.submit(&sample(), &[], None);
    queue.configure(Sources::default(), 0);
    assert_eq!(queue.status("mail-to-root").0, 1);
}

#[test]
fn messages_that_cannot_be_listed_are_reported_and_not_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("queue");
    std::os::unix::fs::symlink(&path, &path).unwrap();
    let mut queue = Queue::open(path.clone());
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    fs::write(path.join("1.json"), MESSAGE).unwrap();

    queue.configure(sources(CONFIG, ""), 0);
    queue.submit(&sample(), &[], None);

    assert!(reasons(&mut queue, 0).contains("cannot list"));
    assert_eq!(fs::read_to_string(path.join("1.json")).unwrap(), MESSAGE);
}
