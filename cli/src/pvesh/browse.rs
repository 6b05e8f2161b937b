//! `pvesh ls` and `pvesh usage`: what the route table says about a path.

use std::fmt::Write as _;

use quorate_rest::{Error, Method, Result, routes_at};
use serde_json::Value;

use super::{VERBS, arguments::Parameters, request};
use crate::{client::Client, output::columns};

/// The members that name a list entry whose path parameter is not one of its members.
const NAMING_MEMBERS: [&str; 3] = ["name", "volid", "id"];

fn unknown(path: &str) -> Error {
    Error::unsupported(format!("no such resource '{path}'; 'pvesh ls /' lists the top level"))
}

/// The names below a path: the fixed ones, and those of the entries that a GET lists.
pub(super) async fn children(client: &Client, path: &str, parameters: Parameters) -> Result<Value> {
    let (fixed, variable) = quorate_rest::children(path).ok_or_else(|| unknown(path))?;
    let mut names: Vec<Value> = fixed.into_iter().map(Value::from).collect();
    if let Some(variable) =
        variable.filter(|_| routes_at(path).iter().any(|route| route.method == Method::GET))
    {
        let listed = request::send(client, &Method::GET, path, parameters, false).await?;
        let name = |entry: &Value| {
            [variable].into_iter().chain(NAMING_MEMBERS).find_map(|key| entry.get(key)).cloned()
        };
        names.extend(listed.as_array().into_iter().flatten().filter_map(name));
    } else if let Some((key, _)) = parameters.first() {
        return Err(Error::param(key, "this directory takes no parameters"));
    }
    Ok(names.into())
}

/// The commands for a path, with their required parameters or, if `verbose`, all of them.
pub(super) fn usage(path: &str, verbose: bool) -> Result<String> {
    let (fixed, _) = quorate_rest::children(path).ok_or_else(|| unknown(path))?;
    let mut text = String::new();
    for (verb, method) in VERBS {
        let Some(route) = routes_at(path).iter().find(|route| route.method == method) else {
            if method == Method::GET && !fixed.is_empty() {
                let _ = writeln!(text, "USAGE: pvesh get {path}\n  List the directory.");
            }
            continue;
        };
        let required = route.params.iter().filter(|param| param.is_required());
        let mut options: String = required.map(|param| format!(" {}", param.usage().0)).collect();
        if route.is_upload {
            options += " --filename <file>";
        }
        if route.params.iter().any(|param| !param.is_required()) {
            options += " [OPTIONS]";
        }
        let _ = writeln!(text, "USAGE: pvesh {verb} {path}{options}\n  {}", route.summary);
        if verbose {
            let row =
                |(option, description): (String, &str)| vec![format!("    {option}"), description.to_owned()];
            text += &columns(&route.params.iter().map(|param| row(param.usage())).collect::<Vec<_>>());
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_has_each_method_and_on_request_each_parameter() {
        let brief = usage("/pools", false).unwrap();
        assert!(brief.contains("USAGE: pvesh create /pools --poolid <string> [OPTIONS]\n"), "{brief}");
        assert!(
            !brief.contains("allow-move")
                && usage("/pools", true).unwrap().contains("--allow-move <boolean>")
        );
        assert_eq!(usage("/nothing", false).unwrap_err().status(), 501);
    }
}
