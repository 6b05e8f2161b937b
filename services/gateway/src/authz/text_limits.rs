//! The limits on the strings in a user's request. They are derived from the descriptors, so they also apply to new fields.
//!
//! A daemon may have a lower limit for a field. `bytes` fields carry files and streams, which have limits of their own.

use std::{collections::HashMap, sync::LazyLock};

use prost::{
    Message as _,
    encoding::{self, DecodeContext, WireType},
};
use prost_types::{DescriptorProto, FileDescriptorSet, field_descriptor_proto::Type};
use quorate_formats::{guest::text_limits::DESCRIPTION_MAX, settings::excerpt};

use crate::error::Error;

/// Maximum length in bytes of a backup's notes, which listings include.
const NOTES_MAX: usize = 2 << 10;
/// Maximum length in bytes of any other string.
const STRING_MAX: usize = 64 << 10;
/// Maximum nesting depth of messages, as in the daemons' decoder.
const DEPTH_MAX: usize = 100;
/// Fields that are not stored, or that their daemon compares with what is stored.
const EXEMPT: [(&str, &str); 2] = [("CallAgentRequest", "arguments"), ("SetConfigRequest", "entries")];

static REQUESTS: LazyLock<Requests> = LazyLock::new(Requests::read);

#[derive(Default)]
struct Requests {
    /// The request's type by the path of its method.
    types: HashMap<String, String>,
    /// The strings and messages in each type.
    fields: HashMap<String, Vec<Field>>,
}

struct Field {
    number: u32,
    name: String,
    /// The type of a message; `None` for a string.
    message: Option<String>,
}

impl Requests {
    fn read() -> Self {
        let mut requests = Self::default();
        let files = FileDescriptorSet::decode(quorate_proto::DESCRIPTORS).expect("the build wrote them").file;
        for file in &files {
            requests.add(&format!(".{}", file.package()), &file.message_type);
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    requests.types.insert(path, method.input_type().to_owned());
                }
            }
        }
        requests
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            let fields = message
                .field
                .iter()
                .filter(|field| matches!(field.r#type(), Type::String | Type::Message))
                .filter(|field| !EXEMPT.contains(&(message.name(), field.name())))
                .map(|field| Field {
                    number: field.number().unsigned_abs(),
                    name: field.name().to_owned(),
                    message: field.type_name.clone().filter(|_| field.r#type() == Type::Message),
                });
            self.fields.insert(name, fields.collect());
        }
    }

    /// `setting` is the key of the entry whose value this message is.
    fn check(
        &'static self,
        message: &str,
        bytes: &[u8],
        setting: Option<&str>,
        depth: usize,
    ) -> Result<(), Error> {
        let Some(fields) = self.fields.get(message).filter(|_| depth <= DEPTH_MAX) else { return Ok(()) };
        let present = || {
            delimited(bytes).filter_map(|(number, content)| {
                Some((fields.iter().find(|field| field.number == number)?, content))
            })
        };
        let key = present().filter(|(field, _)| field.name == "key").last();
        let key = key.and_then(|(_, key)| std::str::from_utf8(key).ok());
        for (field, content) in present() {
            let setting = key.filter(|_| field.name == "value").or(setting);
            let max = match setting.unwrap_or(&field.name) {
                "description" | "comment" | "reason" => DESCRIPTION_MAX,
                "notes" | "notes-template" => NOTES_MAX,
                _ => STRING_MAX,
            };
            if let Some(inner) = &field.message {
                self.check(inner, content, setting, depth + 1)?;
            } else if content.len() > max {
                let subject =
                    setting.map_or_else(|| "the text".to_owned(), |key| format!("'{}'", excerpt(key)));
                let cause = format!("{subject} has {} bytes; shorten it to at most {max}", content.len());
                return Err(Error::invalid_field(&field.name, cause));
            }
        }
        Ok(())
    }
}

/// Checks the first message of a call to `/SERVICE/METHOD`.
///
/// # Errors
/// INVALID_ARGUMENT for a string that is too long. A malformed message is left to its daemon.
pub(crate) fn check(path: &str, request: &[u8]) -> Result<(), Error> {
    REQUESTS.types.get(path).map_or(Ok(()), |message| REQUESTS.check(message, request, None, 0))
}

/// The length-delimited fields of a message with their numbers, up to the first malformed field.
fn delimited(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (number, wire_type) = encoding::decode_key(&mut rest).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = prost::decode_length_delimiter(&mut rest).ok()?;
                return Some((number, rest.split_off(..length)?));
            }
            encoding::skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_proto::{cluster::v1 as cluster, guest::v1 as guest, ha::v1 as ha};

    use super::*;

    fn assert_limit<M: prost::Message>(method: &str, max: usize, request: impl Fn(String) -> M) {
        let outcome =
            |bytes| check(&format!("/quorate.{method}"), &request("x".repeat(bytes)).encode_to_vec());
        assert!(outcome(max).is_ok(), "{method}");
        assert!(outcome(max + 1).unwrap_err().to_string().contains(&format!("at most {max}")), "{method}");
    }

    #[test]
    fn fields_settings_and_map_entries_are_limited_by_their_names() {
        assert_limit("guest.v1.GuestService/CreateSnapshot", 8192, |description| {
            guest::CreateSnapshotRequest { vmid: 100, description, ..Default::default() }
        });
        assert_limit("guest.v1.BackupJobService/RunBackupJob", 2048, |notes| guest::RunBackupJobRequest {
            options: Some(guest::BackupRequest { notes, ..Default::default() }),
            ..Default::default()
        });
        for (key, max) in [("comment", 8192), ("nodes", 65_536)] {
            assert_limit("ha.v1.HaService/SetGroup", max, |value| ha::SetGroupRequest {
                settings: vec![ha::Setting { key: key.into(), value }],
                ..Default::default()
            });
        }
        assert_limit("cluster.v1.NodeOptionsService/SetNodeOptions", 8192, |text| {
            cluster::SetNodeOptionsRequest {
                options: [("description".into(), text)].into(),
                ..Default::default()
            }
        });
    }

    #[test]
    fn a_file_for_the_guest_agent_is_exempt() {
        let request = guest::CallAgentRequest { arguments: "x".repeat(1 << 20), ..Default::default() };
        assert!(check("/quorate.guest.v1.GuestService/CallAgent", &request.encode_to_vec()).is_ok());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn no_prefix_hides_a_long_text_from_the_check(mut bytes in prop::collection::vec(0..64_u8, 0..5)) {
            bytes.extend(guest::CreateSnapshotRequest { description: "x".repeat(9000), ..Default::default() }.encode_to_vec());
            let passes = check("/quorate.guest.v1.GuestService/CreateSnapshot", &bytes).is_ok();
            let decoded = guest::CreateSnapshotRequest::decode(&bytes[..]).unwrap_or_default();
            prop_assert!(!passes || decoded.description.len() <= DESCRIPTION_MAX);
        }
    }
}
