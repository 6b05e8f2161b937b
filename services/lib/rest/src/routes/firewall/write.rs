//! Translates a call that changes the firewall into edits.

use std::collections::HashMap;

use quorate_proto::firewall::v1::{
    Edit, EditRulesRequest,
    SectionKind::{self, Aliases, Group, IpSet, Rules},
    edit::Operation,
};
use quorate_types::Reason;
use serde_json::Value;

use super::{client, key_field, position, section_name};
use crate::{Context, Error, Result};

/// Parameters that are not fields.
const CONTROLS: [&str; 7] = ["delete", "digest", "force", "group", "moveto", "pos", "rename"];

fn fields(c: &Context) -> Result<HashMap<String, String>> {
    let given = c.given().filter(|(name, _)| !CONTROLS.contains(name));
    let mut fields: HashMap<_, _> = given.map(|(name, value)| (name.to_owned(), value)).collect();
    for name in c.list("delete") {
        // A rule without `enable` is disabled.
        let unset = if name == "enable" && c.has("pos") { "0" } else { "" };
        if c.str(&name).is_some_and(|value| value != unset) {
            return Err(Error::param("delete", format!("'{name}' cannot be both set and deleted")));
        }
        fields.insert(name, unset.to_owned());
    }
    Ok(fields)
}

fn edits(c: &Context, kind: SectionKind, operation: Operation) -> Result<Vec<Edit>> {
    let selection = Edit {
        kind: kind.into(),
        name: section_name(c, kind),
        position: position(c)?,
        key: c.text(key_field(kind)),
        ..Edit::default()
    };
    let mut edit = Edit {
        operation: operation.into(),
        fields: fields(c)?,
        digest: c.text("digest"),
        ..selection.clone()
    };
    let rename = c.str("rename").filter(|name| !name.is_empty()).map(str::to_owned);
    match (operation, kind) {
        // Clients rely on the first position, even if they pass `pos`.
        (Operation::Add, Rules | Group) => {
            edit.position = Some(0);
            edit.fields.entry("enable".into()).or_insert_with(|| "0".into());
        }
        (Operation::Update, Aliases) => {
            edit.fields.entry("comment".into()).or_default();
            edit.fields.extend(rename.map(|name| ("name".to_owned(), name)));
        }
        (Operation::Update, IpSet) => {
            edit.fields.extend(["comment", "nomatch"].map(|it| (it.to_owned(), c.text(it))))
        }
        (Operation::CreateSection, _) => {
            edit.fields.remove("name");
            // Here, `rename` is the old name.
            if let Some(old) = rename {
                edit.set_operation(Operation::UpdateSection);
                edit.fields.insert("name".into(), std::mem::replace(&mut edit.name, old));
            }
        }
        (Operation::DeleteSection, _) if c.flag("force") => edit.set_operation(Operation::PurgeSection),
        _ => {}
    }
    let Some(target) = c.uint("moveto")? else { return Ok(vec![edit]) };
    let moved = Edit { operation: Operation::Move.into(), target, ..selection };
    Ok(if edit.fields.is_empty() { vec![Edit { digest: edit.digest, ..moved }] } else { vec![edit, moved] })
}

pub(super) async fn edit(
    c: &Context,
    path: String,
    kind: SectionKind,
    operation: Operation,
) -> Result<Value> {
    // Terraform changes an IP set by emptying, deleting and recreating it.
    let ignore_references = (kind, operation) == (IpSet, Operation::DeleteSection) && !c.flag("force");
    let request = EditRulesRequest { path, edits: edits(c, kind, operation)?, ignore_references };
    match client(c).edit_rules(request).await.map_err(Error::from) {
        Ok(_) => Ok(Value::Null),
        Err(error) if error.reason() == Some(Reason::DigestMismatch) => {
            Err(error.headline("detected modified configuration - file changed by other user"))
        }
        Err(error) => Err(error),
    }
}
