//! Detects a ring that is quorate only because of an edit of a member's local corosync.conf.
//!
//! The replica records that as an override before its first write: the file is stored only seconds later, or never. See
//! `services/config-store/core/README.md`, "Two histories".

use std::collections::{BTreeMap, BTreeSet};

use config_store_core::{QuorumView, REMOTE_EDIT, Tree, sha256};
use quorate_daemon::Root;
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_types::{NodeId, RingId};

use crate::{
    conf_change::journal::Journal,
    local_conf::{ConfFile, StoredConf},
    votes,
};

/// The ring of `status` and the [`digest`] of the local file, if that overrides the corosync.conf of `tree` for this ring;
/// [`REMOTE_EDIT`] if another member's file does. `pvecm expected` has its own record.
pub(crate) fn detect(root: &Root, tree: &Tree, status: &QuorumStatus) -> Option<(RingId, u64)> {
    let view = votes::view(status).filter(|view| view.quorate && !view.is_overridden)?;
    let stored = StoredConf::read(tree)?.file;
    let online = view.votes.keys().copied().collect();
    let has_device_vote = view.device.as_ref().is_some_and(|device| device.tenure.is_some());
    if let Some(local) = overriding_file(root, &stored, &online, has_device_vote) {
        return Some((view.ring, digest(&local)));
    }
    is_remote_edit(root, &stored, &view).then_some((view.ring, REMOTE_EDIT))
}

/// Whether neither `stored` nor the local file explains the votes of a quorate `view`.
fn is_remote_edit(root: &Root, stored: &ConfFile, view: &QuorumView) -> bool {
    let online = view.votes.keys().copied().collect();
    let has_device_vote = view.device.as_ref().is_some_and(|device| device.tenure.is_some());
    let contradicts = |file: &ConfFile| {
        let conf = &file.conf;
        let is_raised =
            view.votes.iter().any(|(id, votes)| conf.node(*id).is_none_or(|it| it.votes < *votes));
        let is_lowered = view.expected_votes < conf.expected_votes() && !conf.quorum.allow_downscale;
        (is_raised || is_lowered) && !has_quorum(file, &online, has_device_vote)
    };
    let is_loaded = |file: &ConfFile| {
        file.conf.nodes.iter().all(|it| view.votes.contains_key(&it.id) || view.absent.contains(&it.id))
    };
    !view.absent.is_empty()
        // Unless it is forced, a changing rule explains the votes, and rule 8 applies.
        && view.changing_rule.as_ref().is_none_or(|rule| rule.is_forced)
        && contradicts(stored)
        && ConfFile::local(root).is_some_and(|local| is_loaded(&local) && contradicts(&local))
        // Another member may be the first to roll back a trial.
        && Journal::read(root).trial.is_none()
}

/// Whether the nodes `online` have the votes for a quorum under `file`.
fn has_quorum(file: &ConfFile, online: &BTreeSet<NodeId>, has_device_vote: bool) -> bool {
    let members = file.conf.nodes.iter().filter(|node| online.contains(&node.id));
    let device = file.conf.device_votes().filter(|_| has_device_vote);
    let votes: u64 = members.map(|node| node.votes).chain(device).map(u64::from).sum();
    file.conf.quorum.two_node || 2 * votes > u64::from(file.conf.expected_votes())
}

/// A digest of the settings that decide which nodes are a quorum. Nodes edit their files separately, so the texts may differ.
fn digest(file: &ConfFile) -> u64 {
    let (conf, rule) = (&file.conf, &file.conf.quorum);
    let votes: BTreeMap<u32, u32> = conf.nodes.iter().map(|node| (node.id.get(), node.votes)).collect();
    let options = (rule.two_node, rule.last_man_standing, rule.allow_downscale, &rule.auto_tie_breaker);
    let text = format!("{votes:?} {} {:?} {options:?}", conf.expected_votes(), conf.device_votes());
    let hash = sha256(text.as_bytes());
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}

/// The local file, if it explains the quorum of the nodes `online`. No file is read if they have the votes under `stored`.
fn overriding_file(
    root: &Root,
    stored: &ConfFile,
    online: &BTreeSet<NodeId>,
    has_device_vote: bool,
) -> Option<ConfFile> {
    let rule = &stored.conf.quorum;
    if has_quorum(stored, online, has_device_vote) {
        return None;
    }
    let local = ConfFile::local(root)?;
    // An edit without a higher version is loaded only at a restart, and these rules can explain the quorum without it.
    let needs_higher_version = rule.last_man_standing || rule.auto_tie_breaker.is_some();
    let versions = (stored.id.version, local.id.version);
    let overrides = (versions.0 < versions.1 || versions.0 == versions.1 && !needs_higher_version)
        && local.conf.totem.cluster_name == stored.conf.totem.cluster_name
        && local.to_copy().overrides(&stored.to_copy(), online, local.conf.quorum != *rule)
        && Journal::read(root).rollback.is_none_or(|it| (it.config_version, it.restored) != versions);
    overrides.then_some(local)
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation};
    use quorate_proto::quorum::v1::{QuorumNode, quorum_node::State};

    use super::*;
    use crate::conf_change::journal::Rollback;

    /// A file with one node for each of `votes`, and `rule` in its quorum section.
    fn conf(version: u64, votes: &[u32], rule: &str) -> ConfFile {
        let node = |(id, votes): (u32, &u32)| {
            format!(
                " node {{\n name: hp{id}\n nodeid: {id}\n quorum_votes: {votes}\n ring0_addr: 127.0.0.{id}\n }}\n"
            )
        };
        let nodes: String = (1..).zip(votes).map(node).collect();
        let text = format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: {version}\n}}\n\
             nodelist {{\n{nodes}}}\nquorum {{\n provider: corosync_votequorum\n{rule}}}\n"
        );
        ConfFile::parse(text.as_bytes()).expect("a valid file")
    }

    /// The result while nodes 1 and 2 are online.
    fn check(root: &Root, stored: &ConfFile, local: &ConfFile, has_device_vote: bool) -> bool {
        local.store(root, None).expect("stored");
        ConfFile::activate_staged(root).expect("activated");
        let online = [1, 2].into_iter().map(|id| NodeId::new(id).expect("not 0")).collect();
        overriding_file(root, stored, &online, has_device_vote).is_some()
    }

    #[test]
    fn only_an_edit_that_a_minority_needs_for_its_quorum_is_an_override() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let tie_breaker = " auto_tie_breaker: 1\n";
        let four = || conf(5, &[1; 4], "");
        for (case, stored, local, expected) in [
            ("equal", four(), four(), false),
            ("older", four(), conf(4, &[1; 3], ""), false),
            ("only newer", four(), conf(6, &[1; 4], ""), false),
            ("a majority", conf(5, &[1; 3], ""), conf(6, &[1; 2], ""), false),
            ("a tie breaker", conf(5, &[1; 4], tie_breaker), conf(5, &[1; 2], ""), false),
            ("fewer nodes", four(), conf(6, &[1; 2], ""), true),
            ("more votes", four(), conf(6, &[2, 1, 1, 1], ""), true),
            ("another rule", four(), conf(6, &[1; 4], tie_breaker), true),
            ("the same version", four(), conf(5, &[1; 2], ""), true),
        ] {
            assert_eq!(check(&root, &stored, &local, false), expected, "{case}");
        }
    }

    /// A quorate ring of the first of `count` nodes, which have these votes.
    fn status(count: u32, expected_votes: u32, votes: &[u32]) -> QuorumStatus {
        let node = |(index, node_id): (usize, u32)| QuorumNode {
            node_id,
            name: format!("hp{node_id}"),
            votes: votes.get(index).copied().unwrap_or(1),
            state: if index < votes.len() { State::Member } else { State::Dead }.into(),
            ..QuorumNode::default()
        };
        QuorumStatus {
            quorate: true,
            ring_present: true,
            ring: Some(RingId { rep: 1, seq: 8 }.into()),
            expected_votes,
            nodes: (1..=count).enumerate().map(node).collect(),
            ..QuorumStatus::default()
        }
    }

    #[test]
    fn an_unedited_member_detects_an_edit_by_votes_that_neither_of_its_files_explains() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let five = || conf(5, &[1; 5], "");
        let (mut tree, path) = (Tree::new(), "corosync.conf".parse().expect("a valid path"));
        let put = Operation::Put { path, expect: Expect::Any, content: five().text.into() };
        tree.apply(1, 1, &put).expect("applied");
        let last_men = |forced| {
            let mut status = status(5, 2, &[1, 1]);
            status.changing_rule.get_or_insert_default().forced = forced;
            status
        };
        for (case, local, status, expected) in [
            ("fewer expected votes", five(), status(5, 2, &[1, 1]), true),
            ("more votes", five(), status(5, 7, &[3, 1]), true),
            ("a forced rule", five(), last_men(true), true),
            ("last_man_standing", five(), last_men(false), false),
            ("a majority", five(), status(5, 3, &[1, 1, 1]), false),
            ("the end of an override", five(), status(5, 5, &[1, 1]), false),
            ("an older local file", conf(4, &[1; 3], ""), status(3, 3, &[1, 1]), false),
            ("a pending reload", five(), status(3, 3, &[1, 1]), false),
        ] {
            local.store(&root, None).expect("stored");
            ConfFile::activate_staged(&root).expect("activated");
            let digest = detect(&root, &tree, &status).map(|(_, digest)| digest);
            assert_eq!(digest, expected.then_some(REMOTE_EDIT), "{case}");
        }
    }

    #[test]
    fn edits_differ_by_their_votes_and_rule_but_not_by_their_version() {
        let first = digest(&conf(6, &[1; 4], ""));
        let others = [
            conf(7, &[1; 4], ""),
            conf(6, &[1; 3], ""),
            conf(6, &[2, 1, 1, 1], ""),
            conf(6, &[1; 4], " auto_tie_breaker: 1\n"),
        ];
        assert_eq!(others.map(|file| digest(&file) == first), [true, false, false, false]);
    }

    #[test]
    fn a_rollback_is_no_override_but_a_later_edit_is() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        std::fs::create_dir_all(root.state_dir("configd")).expect("writable");
        let rollback = Rollback { config_version: 5, restored: 6, description: String::new() };
        Journal { trial: None, rollback: Some(rollback) }.write(&root);
        let stored = conf(5, &[1; 4], "");
        let results = [6, 7].map(|version| check(&root, &stored, &conf(version, &[1; 2], ""), false));
        assert_eq!(results, [false, true]);
    }

    #[test]
    fn a_quorum_from_the_stored_qdevice_is_no_override() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let device =
            " device {\n model: net\n votes: 1\n net {\n host: 127.0.0.9\n algorithm: ffsplit\n }\n }\n";
        let (stored, local) = (conf(5, &[1; 4], device), conf(6, &[1; 2], ""));
        assert_eq!([true, false].map(|has_vote| check(&root, &stored, &local, has_vote)), [false, true]);
    }
}
