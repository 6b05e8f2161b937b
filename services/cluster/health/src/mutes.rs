//! `mutes.json` in the config store. Expired mutes are dropped with the next change, so expiry needs no write.

use std::time::Duration;

use clusterd_base::error::{Error, Result};
use quorate_client::{ConfigStore, Contention};
use quorate_daemon::clock;
use quorate_proto::gateway::v1::{Finding, Mute, MuteFindingRequest, UnmuteFindingRequest};
use quorate_state::Format;
use quorate_types::{NodeName, Reason};
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::merge::at;

const PATH: &str = "mutes.json";
const MUTES_MAX: usize = 200;
/// The longest reason and the longest object, in bytes.
const TEXT_MAX: usize = 255;
const DAYS_MAX: u64 = 366;

#[derive(Serialize, Deserialize)]
struct File {
    mutes: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: String,
    node: String,
    object: String,
    reason: String,
    until: i64,
    user: String,
}

pub(super) fn is_active(mute: &Mute) -> bool {
    mute.until.is_some_and(|until| until.seconds > clock::now().cast_signed())
}

pub(super) fn matches(mute: &Mute, finding: &Finding) -> bool {
    mute.id == finding.id
        && (mute.node.is_empty() || mute.node == finding.node)
        && (mute.object.is_empty() || mute.object == finding.object)
}

/// The active mutes.
pub(super) async fn read(store: &ConfigStore) -> Result<Vec<Mute>> {
    store.get(PATH).await?.map_or(Ok(Vec::new()), |file| parse(&file.content))
}

fn parse(content: &[u8]) -> Result<Vec<Mute>> {
    let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
    let file = Format::V1.parse::<File>(PATH, content).map_err(|error| {
        let message = match error {
            quorate_state::Error::Newer(newer) => newer.to_string(),
            quorate_state::Error::Invalid(error) => {
                format!("{PATH} is damaged: {error}; delete it with 'pvecm cfg rm {PATH}'")
            }
        };
        Error::precondition(Reason::MutesInvalid, message)
    })?;
    let mute = |Entry { id, node, object, reason, until, user }| Mute {
        id,
        node,
        object,
        reason,
        until: Some(at(until)),
        user,
    };
    Ok(file.mutes.into_iter().map(mute).filter(is_active).collect())
}

fn print(mutes: Vec<Mute>) -> Result<Vec<u8>> {
    let entry = |Mute { id, node, object, reason, until, user }| Entry {
        id,
        node,
        object,
        reason,
        until: until.unwrap_or_default().seconds,
        user,
    };
    let file = File { mutes: mutes.into_iter().map(entry).collect() };
    serde_json::to_vec(&Format::V1.marked(&file)).map_err(Error::internal)
}

/// The requested mute. `current` may have IDs that only a newer node knows.
pub(super) fn validate(request: MuteFindingRequest, user: String, current: &[Finding]) -> Result<Mute> {
    let MuteFindingRequest { id, node, object, reason, duration } = request;
    if Reason::from_code(&id).is_none() && !current.iter().any(|finding| finding.id == id) {
        let expected = "expected the ID of a finding, such as LINK_DOWN; see 'pvecm health list'";
        return Err(Error::invalid_field("id", expected));
    }
    if !node.is_empty() {
        node.parse::<NodeName>().map_err(|error| Error::invalid_field("node", error.to_string()))?;
    }
    for (field, text, least) in [("object", &object, 0), ("reason", &reason, 1)] {
        if text.trim().len() < least || text.len() > TEXT_MAX || text.contains(char::is_control) {
            let expected = format!("expected one line of {least} to {TEXT_MAX} bytes");
            return Err(Error::invalid_field(field, expected));
        }
    }
    let seconds = duration.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default().as_secs();
    if !(1..=DAYS_MAX * 24 * 3600).contains(&seconds) {
        return Err(Error::invalid_field("duration", format!("expected one second to {DAYS_MAX} days")));
    }
    Ok(Mute { id, node, object, reason, until: Some(at((clock::now() + seconds).cast_signed())), user })
}

/// Stores a mute, and returns all.
pub(super) async fn add(store: &ConfigStore, mute: &Mute) -> Result<Vec<Mute>> {
    change(store, |mutes| insert(mutes, mute)).await
}

fn insert(mutes: &mut Vec<Mute>, mute: &Mute) -> Result<()> {
    mutes.retain(|old| (&old.id, &old.node, &old.object) != (&mute.id, &mute.node, &mute.object));
    if mutes.len() >= MUTES_MAX {
        let message = format!("the limit is {MUTES_MAX} mutes; remove some with 'pvecm health unmute'");
        return Err(Error::new(Code::ResourceExhausted, Reason::MutesFull, message));
    }
    mutes.push(mute.clone());
    Ok(())
}

/// Removes a mute, and returns the others.
pub(super) async fn remove(store: &ConfigStore, request: &UnmuteFindingRequest) -> Result<Vec<Mute>> {
    let wanted = (&request.id, &request.node, &request.object);
    change(store, |mutes| {
        let index = mutes.iter().position(|old| (&old.id, &old.node, &old.object) == wanted);
        let message = "no mute has exactly this ID, node and object; see 'pvecm health list'";
        mutes.remove(index.ok_or_else(|| Error::new(Code::NotFound, Reason::MuteUnknown, message))?);
        Ok(())
    })
    .await
}

async fn change(store: &ConfigStore, edit: impl Fn(&mut Vec<Mute>) -> Result<()>) -> Result<Vec<Mute>> {
    let mut contention = Contention::default();
    loop {
        let (mut mutes, version) = match store.get_linearizable(PATH).await? {
            Some(file) => (parse(&file.content)?, file.version),
            None => (Vec::new(), 0),
        };
        edit(&mut mutes)?;
        match store.put(PATH, print(mutes.clone())?, Some(version)).await {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            written => return Ok(written.map(|_| mutes)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"format_version":1,"mutes":[{"id":"LINK_DOWN","node":"a","object":"","reason":"r","until":9000000000,"user":"u"}]}"#;

    fn validated(change: fn(&mut MuteFindingRequest)) -> Result<Mute> {
        let duration = Duration::from_secs(366 * 24 * 3600).try_into().ok();
        let mut request = MuteFindingRequest {
            id: "LINK_DOWN".into(),
            reason: "x".repeat(255),
            duration,
            ..Default::default()
        };
        change(&mut request);
        validate(request, "root".into(), &[])
    }

    #[test]
    fn version_1_is_read_and_written_without_expired_mutes() {
        let typed = format!("\u{feff}{VERSION_1}\r\n");
        assert_eq!(print(parse(typed.as_bytes()).unwrap()).unwrap(), VERSION_1.as_bytes());
        assert_eq!(parse(VERSION_1.replace("9000000000", "9").as_bytes()).unwrap(), []);
        for length in 0..VERSION_1.len() {
            assert!(parse(&VERSION_1.as_bytes()[..length]).unwrap_err().is(Reason::MutesInvalid));
        }
    }

    #[test]
    fn each_field_is_validated() {
        let changes: [fn(&mut MuteFindingRequest); 7] = [
            |request| request.id = "LINK_DWON".into(),
            |request| request.node = "a/b".into(),
            |request| request.object = "a\nb".into(),
            |request| request.reason = " ".into(),
            |request| request.reason.push('x'),
            |request| request.duration = None,
            |request| request.duration.as_mut().unwrap().seconds += 1,
        ];
        assert_eq!(changes.map(|change| validated(change).unwrap_err().code()), [Code::InvalidArgument; 7]);
    }

    #[test]
    fn at_the_limit_a_mute_can_be_replaced_but_not_added() {
        let mute = |number: usize| Mute { object: number.to_string(), ..validated(|_| {}).unwrap() };
        let mut mutes = (0..MUTES_MAX).map(mute).collect();
        insert(&mut mutes, &mute(0)).unwrap();
        assert!(insert(&mut mutes, &mute(MUTES_MAX)).unwrap_err().is(Reason::MutesFull));
    }

    #[test]
    fn an_empty_node_or_object_matches_any() {
        let finding = Finding { id: "A".into(), node: "n".into(), object: "o".into(), ..Finding::default() };
        let cases = [["A", "", ""], ["A", "n", "o"], ["B", "", ""], ["A", "m", ""], ["A", "", "p"]];
        let matched = cases.map(|case| {
            let [id, node, object] = case.map(String::from);
            matches(&Mute { id, node, object, ..Mute::default() }, &finding)
        });
        assert_eq!(matched, [true, true, false, false, false]);
    }
}
