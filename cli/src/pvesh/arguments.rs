//! Separates the parameters of a call, which only its route knows, from the arguments of `pvesh` itself.

use std::ffi::OsString;

use quorate_formats::syntax::property;
use quorate_rest::{Error, Result, routes_at};

use super::VERBS;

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
        let param = route.and_then(|route| route.params.iter().find(|param| param.matches(key)));
        let is_usage = positional.first().is_some_and(|first| first == "usage");
        let is_boolean = |word: &String| property::boolean(word).is_some();
        match (key, param) {
            ("root" | "output-format" | "o", None) => {
                own.push(if key == "root" { "--root" } else { "--output-format" }.to_owned());
                own.extend(inline.or_else(|| words.next()));
            }
            ("noheader" | "noborder" | "verbose", None) if key != "verbose" || is_usage => {
                let value = inline.or_else(|| words.next_if(is_boolean)).unwrap_or("1".into());
                let is_set = property::boolean(&value).ok_or_else(|| Error::param(key, "expected 0 or 1"))?;
                own.extend(is_set.then(|| format!("--{key}")));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn separated(line: &str) -> Result<(String, String)> {
        let (own, parameters) = split(line.split(' ').map(OsString::from))?;
        Ok((own.join(" "), parameters.iter().map(|(key, value)| format!("{key}={value};")).collect()))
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
