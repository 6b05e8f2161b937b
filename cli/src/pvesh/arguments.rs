//! Separates the parameters of a call, which only its route knows, from the arguments of `pvesh` itself.

use std::{collections::BTreeSet, ffi::OsString};

use quorate_formats::syntax::property;
use quorate_rest::{Error, Param, Result, routes_at};

use super::VERBS;
use crate::output::OutputOptions;

/// Keys and values, in the order of the command line.
pub(super) type Parameters = Vec<(String, String)>;

/// The arguments for clap, and the parameters.
pub(super) fn split(arguments: impl IntoIterator<Item = OsString>) -> Result<(Vec<String>, Parameters)> {
    let words: Result<Vec<String>, _> = arguments.into_iter().map(OsString::into_string).collect();
    let words = words.map_err(|_| Error::new(400, "an argument is not valid UTF-8"))?;
    let mut words = words.into_iter().peekable();
    let mut own: Vec<String> = words.next().into_iter().collect();
    let (mut positional, mut parameters) = (Vec::<String>::new(), Parameters::new());
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix("--").or(word.strip_prefix('-')) else {
            // The commands begin with different letters, so every prefix is unique.
            let mut commands = VERBS.map(|(verb, _)| verb).into_iter().chain(["ls", "usage"]);
            let command =
                commands.find(|name| positional.is_empty() && !word.is_empty() && name.starts_with(&word));
            let word = command.map_or(word, str::to_owned);
            positional.push(word.clone());
            own.push(word);
            continue;
        };
        let (key, inline) =
            option.split_once('=').map_or((option, None), |(key, value)| (key, Some(value.to_owned())));
        let method =
            VERBS.into_iter().find(|(verb, _)| positional.first().is_some_and(|first| first == verb));
        let routes = routes_at(positional.get(1).map_or("", String::as_str));
        let route =
            routes.iter().find(|route| method.as_ref().is_some_and(|(_, method)| route.method == *method));
        let params = route.map_or(&[][..], |route| &route.params);
        let key = expanded(key, params)?;
        let param = params.iter().find(|param| param.matches(key));
        let is_usage = positional.first().is_some_and(|first| first == "usage");
        let is_boolean = |word: &String| property::boolean(word).is_some();
        match (key, param) {
            ("root" | "output-format" | "o", None) => {
                own.push(if key == "root" { "--root" } else { "--output-format" }.to_owned());
                own.extend(inline.or_else(|| words.next()));
            }
            ("noheader" | "noborder" | "quiet" | "human-readable" | "verbose", None)
                if key != "verbose" || is_usage =>
            {
                let value = inline.or_else(|| words.next_if(is_boolean)).unwrap_or("1".into());
                let is_set = property::boolean(&value).ok_or_else(|| Error::param(key, "expected 0 or 1"))?;
                match key {
                    "human-readable" => own.push(format!("--{key}={}", u8::from(is_set))),
                    _ => own.extend(is_set.then(|| format!("--{key}"))),
                }
            }
            _ if param.is_none() && (is_usage || matches!(key, "h" | "help" | "V" | "version")) => {
                own.push(word.clone())
            }
            (_, Some(param)) if !param.is_boolean() => {
                let value = inline
                    .or_else(|| words.next())
                    .ok_or_else(|| Error::param(key, "a value is required"))?;
                parameters.push((key.to_owned(), value));
            }
            // A boolean needs no value, and the route reports an unknown key.
            _ => {
                let value = inline.or_else(|| words.next_if(|word| !word.starts_with('-')));
                parameters.push((key.to_owned(), value.unwrap_or("1".into())));
            }
        }
    }
    Ok((own, parameters))
}

/// The parameter or output option that `key` is, or abbreviates; otherwise `key` itself.
fn expanded<'a>(key: &'a str, params: &'a [Param]) -> Result<&'a str> {
    let is_own = ["", "root", "o", "h", "help", "v", "verbose", "V", "version"].contains(&key);
    if is_own || params.iter().any(|param| param.matches(key)) {
        return Ok(key);
    }
    let comparable = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let names = params.iter().map(Param::name).chain(OutputOptions::NAMES);
    let found: BTreeSet<&str> = names.filter(|name| comparable(name).starts_with(&comparable(key))).collect();
    let exact = found.iter().copied().find(|name| comparable(name) == comparable(key));
    match exact.or(found.first().copied()) {
        Some(name) if exact.is_some() || found.len() == 1 => Ok(name),
        Some(_) => Err(Error::param(
            key,
            format!("it is ambiguous; it could be {}", Vec::from_iter(found).join(", ")),
        )),
        None => Ok(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn separated(line: &str) -> Result<(String, String)> {
        let (own, parameters) = split(line.split(' ').map(OsString::from))?;
        Ok((own.join(" "), parameters.iter().map(|(key, value)| format!("{key}={value};")).collect()))
    }

    #[test]
    fn commands_parameters_and_output_options_may_be_abbreviated_if_that_is_unique() {
        let (own, parameters) =
            separated("pvesh s /nodes/a/qemu/100/config -mem 512 --net0 x --output json --nob --hum 0")
                .unwrap();
        assert_eq!(
            own,
            "pvesh set /nodes/a/qemu/100/config --output-format json --noborder --human-readable=0"
        );
        assert_eq!(parameters, "memory=512;net0=x;");
        let error = separated("pvesh get /version --no").unwrap_err().to_string();
        assert!(error.ends_with("it could be noborder, noheader"), "{error}");
    }

    #[test]
    fn values_may_begin_with_a_dash_and_booleans_need_none() {
        let line = "pvesh --root /r set pools -comment --help -delete --vms=1 -allow-move False -x -output-format json";
        let (own, parameters) = separated(line).unwrap();
        assert_eq!(own, "pvesh --root /r set pools --output-format json");
        assert_eq!(parameters, "comment=--help;delete=1;vms=1;allow-move=False;x=1;");
        assert_eq!(separated("pvesh usage /pools -v -noheader 0").unwrap().0, "pvesh usage /pools -v");
        assert!(separated("pvesh set /pools --comment").unwrap_err().to_string().starts_with("400 "));
    }
}
