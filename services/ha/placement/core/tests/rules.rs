//! Rules that contradict each other.

use placement_core::{GroupUse, Mode, Planner, Request};
use quorate_formats::ha::groups::{self, Group};

use crate::build::{apart, cluster, on_nodes, set_rules, together, vm};

#[test]
fn contradictory_rules_are_named_and_disabled_and_the_others_stay_in_force() {
    let many: Vec<String> = (1000..1129).map(|vmid| vmid.to_string()).collect();
    let cases: [(String, &[&str], &str); 9] = [
        (together("a", &many.join(",")), &["a"], "more than 128 guests"),
        (
            on_nodes("a", "100", "n1", true) + &on_nodes("b", "100,101", "n2", false),
            &["a", "b"],
            "guest 100 is in both",
        ),
        (together("a", "100"), &["a"], "at least two"),
        (apart("a", "100,101,102,103"), &["a"], "4 guests apart on 3 node(s)"),
        (
            together("a", "100,101") + &together("b", "101,102") + &apart("c", "100,102"),
            &["a", "b", "c"],
            "100 and 102",
        ),
        (
            on_nodes("a", "100", "n1:2,n2", false) + &apart("b", "100,101"),
            &["a", "b"],
            "different priorities",
        ),
        (
            on_nodes("a", "100", "n1", false)
                + &on_nodes("b", "101", "n2", false)
                + &together("c", "100,101"),
            &["a", "b", "c"],
            "both rule 'a' and rule 'b'",
        ),
        (on_nodes("a", "100,101", "n1", true) + &apart("b", "100,101"), &["a", "b"], "lists 1 node(s)"),
        (on_nodes("a", "100,101", "n1,n2", true) + &apart("b", "100,101,102"), &[], ""),
    ];
    for (text, disabled, cause) in cases {
        let mut cluster = cluster(&[8, 8, 8]);
        vm(&mut cluster, 100, "n3", 1, "");
        vm(&mut cluster, 200, "n1", 1, "");
        set_rules(&mut cluster, &(on_nodes("other", "200", "n3", true) + &text), &[]);

        let errors = cluster.affinity.errors();
        assert_eq!(errors.iter().map(|error| error.rule.as_str()).collect::<Vec<_>>(), disabled, "{text}");
        assert!(errors.iter().all(|error| error.cause.contains(cause)), "{errors:?}");
        let select = |vmid| Planner::new(&cluster).select(&Request::new(vmid, Mode::Run));
        assert_eq!(select(200), Some("n3"), "{text}");
        assert_eq!(select(100) == Some("n3"), !disabled.is_empty(), "{text}");
    }
}

#[test]
fn a_group_stays_in_force_against_a_rule() {
    let mut cluster = cluster(&[8, 8, 8]);
    vm(&mut cluster, 100, "n1", 1, "");
    let group = Group { nodes: groups::nodes("n2:2,n1:1"), ..Group::default() };
    let web = GroupUse { name: "web".into(), group, guests: [100].into() };
    set_rules(&mut cluster, &on_nodes("a", "100", "n3", true), &[web]);

    let error = cluster.affinity.errors()[0].to_string();
    assert_eq!(
        error,
        "rule 'a' is disabled: guest 100 is in both group 'web' and rule 'a'; remove it from one"
    );
    assert_eq!(Planner::new(&cluster).select(&Request::new(100, Mode::Run)), Some("n2"));
}

#[test]
fn guests_that_run_together_inherit_each_others_rules() {
    let mut cluster = cluster(&[8, 8, 8, 8]);
    for (vmid, node) in [(100, "n1"), (101, "n1"), (102, "n2")] {
        vm(&mut cluster, vmid, node, 1, "");
    }
    let text = together("t", "100,101") + &on_nodes("n", "100", "n1,n2,n4", true) + &apart("a", "100,102");
    set_rules(&mut cluster, &text, &[]);
    cluster.guests.remove(&100);

    let check = |node| {
        Planner::new(&cluster).check(101, node, Mode::Run).iter().map(|it| it.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(check("n2"), ["it runs guest 102, which rule 'a' keeps apart"]);
    assert_eq!(check("n3"), ["rule 'n' does not permit it"]);
    assert!(check("n4").is_empty());
}
