//! The time zone. Source: localtime(5).

use std::{fs, os::unix::fs::symlink, path::Path};

use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::atomic_file;
use quorate_formats::guest::container::keys::is_time_zone;
use quorate_proto::system::v1::{GetTimeResponse, SetTimeZoneRequest};

use crate::{Error, Result};

const LINK: &str = "etc/localtime";
/// Debian 12 also has the zone's name in this file.
const NAME: &str = "etc/timezone";
const DATABASE: &str = "/usr/share/zoneinfo";

pub(crate) fn get(root: &Path) -> Result<GetTimeResponse> {
    // The link comes first, because the system's zone is cached for minutes.
    let target = root.join(LINK).read_link().unwrap_or_default();
    let linked = target.to_str().and_then(|path| TimeZone::get(path.rsplit_once("zoneinfo/")?.1).ok());
    let (zone, now) = (linked.unwrap_or_else(TimeZone::system), Timestamp::now());
    let offset_seconds = zone.to_offset(now).seconds();
    let time_zone = match (zone.iana_name(), super::read(root, NAME)?.trim()) {
        (None, "") if offset_seconds == 0 => "UTC".to_owned(),
        (None, "") => {
            return Err(Error::Failed(format!(
                "the time zone has no name; make /{LINK} a link into {DATABASE}"
            )));
        }
        (Some(name), _) | (None, name) => name.to_owned(),
    };
    let time = prost_types::Timestamp { seconds: now.as_second(), nanos: now.subsec_nanosecond() };
    Ok(GetTimeResponse { time: Some(time), time_zone, offset_seconds })
}

pub(crate) fn set(root: &Path, SetTimeZoneRequest { time_zone }: &SetTimeZoneRequest) -> Result<()> {
    let target = Path::new(DATABASE).join(time_zone);
    // The database's `localtime` leads back to the link.
    let is_name = is_time_zone(time_zone) && time_zone.starts_with(|c: char| c.is_ascii_uppercase());
    if !is_name || !target.is_file() || TimeZone::get(time_zone).is_err() {
        let problem = "no such time zone; expected a name from the package tzdata, such as Europe/Vienna";
        return Err(Error::Invalid("time_zone", problem.to_owned()));
    }
    let link = root.join(LINK);
    let temporary = link.with_added_extension("new");
    atomic_file::remove(&temporary)
        .and_then(|()| symlink(&target, &temporary))
        .and_then(|()| fs::rename(&temporary, &link))
        .and_then(|()| atomic_file::sync_parent(&link))
        .map_err(|error| Error::Unchanged(LINK, error.to_string()))?;
    if root.join(NAME).exists() { super::write(root, NAME, &format!("{time_zone}\n")) } else { Ok(()) }
}
