//! The rules that stand in for an invalid line which may have been meant to block traffic. They drop all that the line may cover: its
//! valid options narrow them, and the others are left out.

use super::{Action, Direction, Place, Rule, RuleKind};
use crate::{firewall::macros::Service, syntax::text::is_near};

/// The protocols of a rule that has ports but no valid protocol.
const WITH_PORTS: &[Service] = &[
    Service { protocol: "tcp", source: "", destination: "" },
    Service { protocol: "udp", source: "", destination: "" },
];
const DIRECTIONS: [(&str, Direction); 3] =
    [("IN", Direction::In), ("OUT", Direction::Out), ("FORWARD", Direction::Forward)];

/// The direction that the first word of a line names.
pub(super) fn direction(line: &str) -> Option<Direction> {
    let first = line.split_whitespace().next()?;
    DIRECTIONS.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(first)).map(|(_, direction)| direction)
}

/// Whether an enabled line names a restrictive action or a group, or has a direction but no permissive action.
fn may_restrict(line: &str) -> bool {
    let head = line.split(" -").next().unwrap_or_default().to_ascii_uppercase();
    let has = |known: &[&str]| {
        let mut words = head.split(|letter: char| !letter.is_ascii_alphabetic());
        words.any(|word| known.iter().any(|known| is_near(known, word)))
    };
    let is_restrictive = has(&["DROP", "REJECT", "DENY", "BLOCK", "GROUP"]);
    // A lost blank joins the action to the direction.
    let is_rule = direction(line).is_some() || head.contains("DROP") || head.contains("REJECT");
    !line.starts_with('|') && (is_restrictive || is_rule && !has(&["ACCEPT", "ALLOW", "PERMIT"]))
}

/// The substitutes of an invalid line; none if it can only have admitted traffic.
#[must_use]
pub fn substitutes(place: Place, line: &str) -> Vec<Rule> {
    if !may_restrict(line) {
        return Vec::new();
    }
    let parse = |text: &str| Rule::parse(place, text).ok().map(|(rule, _)| rule);
    let words: Vec<&str> = line.split_whitespace().collect();
    // A word after a value may be the rest of a list, as in `-dport 22 23`.
    let is_whole = |at: usize| words.get(at + 2).is_none_or(|next| next.starts_with('-'));
    let mut options: Vec<&[&str]> =
        words.windows(2).enumerate().filter(|(at, _)| is_whole(*at)).map(|(_, pair)| pair).collect();
    options.retain(|pair| pair[0].starts_with('-'));
    // The protocol determines which other options are valid. A valid rule has at most one of each.
    options.sort_by_key(|pair| !matches!(pair[0].trim_start_matches('-'), "p" | "proto"));
    options.truncate(16);
    let with_macro =
        words.get(1).and_then(|word| word.split_once('(')).map(|(name, _)| format!("IN {name}(DROP)"));
    let mut text = with_macro.filter(|text| parse(text).is_some()).unwrap_or_else(|| "IN DROP".to_owned());
    let mut lacks_protocol = false;
    for option in options.into_iter().map(|pair| pair.join(" ")) {
        if parse(&format!("{text} {option}")).is_some() {
            text = format!("{text} {option}");
        } else if !text.contains("-p") && parse(&format!("{text} -p tcp {option}")).is_some() {
            (text, lacks_protocol) = (format!("{text} -p tcp {option}"), true);
        }
    }
    let mut rule = parse(&text).expect("each part was accepted");
    let RuleKind::Plain { mut services, .. } = rule.kind else { unreachable!("the text has an action") };
    if lacks_protocol {
        (rule.protocol, services) = (None, WITH_PORTS);
    }
    let all = DIRECTIONS.into_iter().map(|(_, direction)| direction);
    let covered = all.filter(|one| direction(line).is_none_or(|named| named == *one));
    let of = |direction| RuleKind::Plain { direction, action: Action::Drop, services };
    covered.map(|direction| Rule { kind: of(direction), is_substitute: true, ..rule.clone() }).collect()
}
