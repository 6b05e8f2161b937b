//! The `quorum` section: the options of votequorum.

use quorate_types::NodeId;
pub use quorate_types::corosync::TieBreaker;

use crate::{
    Device, Reason, Tree, device,
    read::{Mistakes, Scope},
};

/// The only quorum provider there is.
const PROVIDER: &str = "corosync_votequorum";

/// The `quorum` section. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Quorum {
    /// `expected_votes`, default the sum of the nodelist's votes.
    pub expected_votes: Option<u32>,
    /// `two_node`, default off: one vote of two is a quorum.
    pub two_node: bool,
    /// `wait_for_all`, default off, with `two_node` on: quorate only after all were seen once.
    pub wait_for_all: bool,
    /// `last_man_standing`, default off: expected votes follow the votes present.
    pub last_man_standing: bool,
    /// `last_man_standing_window`, default 10000: time until they do.
    pub last_man_standing_window: u32,
    /// `auto_tie_breaker` with `auto_tie_breaker_node`, default off.
    pub auto_tie_breaker: Option<TieBreaker>,
    /// `allow_downscale`, default off: a clean leave lowers expected votes.
    pub allow_downscale: bool,
    /// `expected_votes_tracking`, default off, with `allow_downscale` on: the highest expected votes are
    /// stored and count after a restart.
    pub expected_votes_tracking: bool,
    /// The `device` section.
    pub device: Option<Device>,
}

/// Default of `last_man_standing_window` in milliseconds. Source: votequorum(5).
const LAST_MAN_STANDING_WINDOW: u32 = 10_000;

pub(crate) fn read(tree: &Tree, quorum: &Scope<'_>, mistakes: &mut Mistakes) -> Quorum {
    if !quorum.has("provider") {
        let remedy = "without it, every partition would be quorate; add 'provider: corosync_votequorum' to the quorum section";
        mistakes.add(quorum.line(), quorum.path("provider"), Reason::Omitted { remedy });
    }
    quorum.word(mistakes, "provider", PROVIDER, &[(PROVIDER, ())]);
    let mut switch = |key| quorum.switch(mistakes, key);
    let two_node = switch("two_node").unwrap_or(false);
    let wait_for_all = switch("wait_for_all").unwrap_or(two_node);
    let last_man_standing = switch("last_man_standing").unwrap_or(false);
    let allow_downscale = switch("allow_downscale").unwrap_or(false);
    let tracking = switch("expected_votes_tracking").unwrap_or(false);
    let window = quorum.u32(mistakes, "last_man_standing_window");
    Quorum {
        expected_votes: quorum.nonzero(mistakes, "expected_votes"),
        two_node,
        wait_for_all,
        last_man_standing,
        last_man_standing_window: window.unwrap_or(LAST_MAN_STANDING_WINDOW),
        auto_tie_breaker: read_tie_breaker(quorum, mistakes),
        allow_downscale,
        expected_votes_tracking: tracking || allow_downscale,
        device: device::read(tree, mistakes),
    }
}

fn read_tie_breaker(quorum: &Scope<'_>, mistakes: &mut Mistakes) -> Option<TieBreaker> {
    const KEY: &str = "auto_tie_breaker_node";
    let is_on = quorum.switch(mistakes, "auto_tie_breaker").unwrap_or(false);
    let node = match quorum.text(KEY) {
        None | Some("lowest") => Some(TieBreaker::Lowest),
        Some("highest") => Some(TieBreaker::Highest),
        Some(list) => {
            // Like corosync, read up to the first character that is no part of a number.
            let end = list
                .find(|letter: char| !(letter.is_ascii_digit() || letter == '+' || letter.is_whitespace()));
            let words = list[..end.unwrap_or(list.len())].split_whitespace();
            let ids: Vec<NodeId> =
                words.clone().filter_map(|id| NodeId::new(id.parse().ok()?).ok()).collect();
            if end.is_some() || ids.len() != words.count() {
                let remedy = if ids.is_empty() {
                    "auto_tie_breaker is off; write lowest, highest, or node ids separated by blanks"
                } else {
                    "only the leading node ids count; separate the ids by blanks"
                };
                mistakes.tolerate(quorum.line_of(KEY), quorum.path(KEY), Reason::Spelling { remedy });
            }
            (!ids.is_empty()).then_some(TieBreaker::List(ids))
        }
    };
    node.filter(|_| is_on)
}
