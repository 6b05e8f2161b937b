//! Decodes parameters from query strings, forms and JSON, and validates them against a route's schema.

use std::collections::BTreeMap;

use percent_encoding::percent_decode;
use serde_json::Value;

use crate::{Error, Param, Result, param::Argument};

/// The most distinct parameters in one source, which bounds the size of a 400.
const KEYS_MAX: usize = 1024;
/// A cache buster that some clients append.
const CACHE_BUSTER: &str = "_dc";
const UNKNOWN: &str = "property is not defined in schema and the schema does not allow additional properties";

/// Validated parameters by name.
pub(crate) type Arguments = BTreeMap<String, Argument>;

/// Parameters before validation: the values of each key, or why they cannot be decoded.
#[derive(Debug, Default)]
pub(crate) struct Raw(BTreeMap<String, Result<Vec<String>, &'static str>>);

impl Raw {
    /// Adds a value, or the failure to decode it.
    pub(crate) fn push(&mut self, key: String, value: Result<String, &'static str>) -> Result<()> {
        let entry = self.0.entry(key).or_insert(Ok(Vec::new()));
        match (entry, value) {
            (Ok(values), Ok(value)) => values.push(value),
            (entry, Err(complaint)) => *entry = Err(complaint),
            (Err(_), Ok(_)) => {}
        }
        if self.0.len() > KEYS_MAX {
            return Err(Error::new(400, format!("the request has more than {KEYS_MAX} parameters")));
        }
        Ok(())
    }

    /// Decodes `application/x-www-form-urlencoded`, which is also the syntax of a query string.
    pub(crate) fn form(bytes: &[u8]) -> Result<Self> {
        let decode = |bytes: &[u8]| -> Vec<u8> {
            let spaced: Vec<u8> = bytes.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
            percent_decode(&spaced).collect()
        };
        let mut raw = Self::default();
        for pair in bytes.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let key = String::from_utf8_lossy(&decode(parts.next().unwrap_or_default())).into_owned();
            let value = String::from_utf8(decode(parts.next().unwrap_or_default()));
            raw.push(key, value.map_err(|_| "value is not valid UTF-8"))?;
        }
        Ok(raw)
    }

    /// Decodes a JSON object. A null member counts as absent, and so does an empty array.
    pub(crate) fn json(bytes: &[u8]) -> Result<Self> {
        let mut raw = Self::default();
        let members = match serde_json::from_slice(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)) {
            Ok(Value::Object(members)) => members,
            Ok(Value::Null) => return Ok(raw),
            Ok(_) => return Err(Error::new(400, "the request body is not a JSON object")),
            Err(error) => {
                return Err(Error::new(400, format!("the request body is not valid JSON: {error}")));
            }
        };
        for (key, value) in members {
            if key.len() > KEYS_MAX {
                return Err(Error::new(400, format!("a parameter name is longer than {KEYS_MAX} bytes")));
            }
            let values = match value {
                Value::Null => continue,
                Value::Array(values) => values,
                value => vec![value],
            };
            for value in values {
                let text = match value {
                    Value::String(text) => Ok(text),
                    Value::Number(number) => Ok(number.to_string()),
                    Value::Bool(value) => Ok(u8::from(value).to_string()),
                    _ => Err("expected a string, a number, a boolean or an array of these"),
                };
                raw.push(key.clone(), text)?;
            }
        }
        Ok(raw)
    }

    /// Adds the keys of `other`, which win.
    pub(crate) fn overlay(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Validates all parameters. `path` has those of the path, which may be repeated with the same value.
    pub(crate) fn validate(mut self, schema: &[Param], path: Vec<(&Param, String)>) -> Result<Arguments> {
        let (mut arguments, mut complaints) = (Arguments::new(), BTreeMap::new());
        let mut record = |key: String, result: Result<Argument, String>| match result {
            Ok(argument) => drop(arguments.insert(key, argument)),
            Err(complaint) => drop(complaints.insert(key, complaint)),
        };
        self.0.remove(CACHE_BUSTER);
        let mut missing: Vec<&Param> = schema.iter().filter(|param| param.is_required).collect();
        for (param, value) in path {
            missing.retain(|other| other.name != param.name);
            let repeated = self.0.remove(&param.name).unwrap_or(Ok(Vec::new()));
            let result = if repeated.is_ok_and(|values| values.iter().all(|other| *other == value)) {
                param.validate(vec![value])
            } else {
                Err("value differs from the one in the path".to_owned())
            };
            record(param.name.clone(), result);
        }
        for (key, values) in self.0 {
            missing.retain(|param| !param.matches(&key));
            let result = match schema.iter().find(|param| param.matches(&key)) {
                Some(param) => values.map_err(str::to_owned).and_then(|values| param.validate(values)),
                None => Err(UNKNOWN.to_owned()),
            };
            record(key, result);
        }
        for param in missing {
            record(param.name.clone(), Err("property is missing and it is not optional".to_owned()));
        }
        if complaints.is_empty() { Ok(arguments) } else { Err(Error::params(complaints)) }
    }
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::{collection, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;

    fn schema() -> Vec<Param> {
        vec![
            Param::string("name"),
            Param::integer("cores").min(1).max(8),
            Param::number("limit").min(0),
            Param::boolean("start"),
            Param::choice("mode", &["stop", "snapshot"]),
            Param::list("tags"),
            Param::array("command"),
            Param::string("net").indexed(32),
        ]
    }

    fn form(text: &str) -> Result<Arguments> {
        Raw::form(text.as_bytes())?.validate(&schema(), Vec::new())
    }

    fn names(error: &Error) -> Vec<&str> {
        error.complaints().keys().map(String::as_str).collect()
    }

    #[test]
    fn values_become_canonical() {
        let found =
            form("name=a+b%2B&cores=02&start=True&tags=a;b&tags=c+d&net31=x&_dc=1&&command=a+b").unwrap();
        let texts: Vec<_> = found.iter().map(|(key, value)| format!("{key}={}", value.text)).collect();
        assert_eq!(texts, ["command=a b", "cores=2", "name=a b+", "net31=x", "start=1", "tags=a,b,c,d"]);
    }

    #[test]
    fn one_error_names_every_invalid_parameter_without_its_value() {
        let text = "cores=9&limit=inf&start=secret&mode=secret&net32=&net01=&net=&name=%ff&x=secret";
        let error = form(text).unwrap_err();
        assert_eq!(names(&error), ["cores", "limit", "mode", "name", "net", "net01", "net32", "start", "x"]);
        assert!(error.status() == 400 && !error.to_string().contains("secret"), "{error}");
        assert_eq!(names(&form("name=a&name=b").unwrap_err()), ["name"]);
        let missing = Raw::default().validate(&[Param::string("name").required()], Vec::new());
        assert_eq!(names(&missing.unwrap_err()), ["name"]);
    }

    #[test]
    fn a_path_parameter_may_be_repeated_with_the_same_value_only() {
        let vmid = Param::vmid("vmid");
        let decode = |text: &str| Raw::form(text.as_bytes())?.validate(&[], vec![(&vmid, "100".to_owned())]);
        assert_eq!(decode("vmid=100").unwrap()["vmid"].text, "100");
        assert_eq!(names(&decode("vmid=101").unwrap_err()), ["vmid"]);
    }

    #[test]
    fn the_number_of_parameters_is_bounded() {
        let text: String = (0..=KEYS_MAX).map(|index| format!("k{index}=&")).collect();
        assert!(form(&text).unwrap_err().message().contains("more than 1024"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_form_and_json_decode_to_the_values_that_were_encoded(
            name in ".*", cores in 1..=8i64, start: bool, index in 0..32usize,
            command in collection::vec(".*", 1..4),
        ) {
            let net = format!("net{index}");
            let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string().replace("%20", "+");
            let mut text = format!("name={0}&{net}={0}&cores={cores}&start={1}", encode(&name), u8::from(start));
            text.extend(command.iter().map(|item| format!("&command={}", encode(item))));
            let body = json!({ "name": name, &net: name, "cores": cores, "start": start, "command": command });

            let found = form(&text).unwrap();

            prop_assert_eq!((&found["name"].text, &found[&net].text), (&name, &name));
            prop_assert_eq!(found["command"].items.as_ref(), Some(&command));
            let from_json = Raw::json(body.to_string().as_bytes()).unwrap().validate(&schema(), Vec::new());
            prop_assert_eq!(from_json.unwrap(), found);
        }

        #[test]
        fn any_input_is_accepted_within_the_schema_or_is_a_400(
            text in r#"(name|cores|start|net[0-9]{0,3}|tags|limit|[=&+;,{}\[\]":]|%[0-9a-g]{0,2}|-?[0-9]|.){0,24}"#,
        ) {
            for raw in [Raw::form(text.as_bytes()), Raw::json(text.as_bytes())] {
                match raw.and_then(|raw| raw.validate(&schema(), Vec::new())) {
                    Ok(found) => for (key, value) in found {
                        let param = schema().into_iter().find(|param| param.matches(&key)).unwrap();
                        prop_assert_eq!(param.validate(vec![value.text.clone()]).unwrap().text, value.text);
                    },
                    Err(error) => prop_assert_eq!(error.status(), 400),
                }
            }
        }
    }
}
