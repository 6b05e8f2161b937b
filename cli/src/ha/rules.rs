//! `ha-manager rules add`, `set`, `remove`, `list`, `config`.

use std::collections::BTreeMap;

use clap::Subcommand;
use quorate_proto::ha::v1::{ListRulesRequest, RemoveRuleRequest, SetRuleRequest, Setting};
use serde::Serialize;

use super::resources::{given, section};
use crate::{
    client::Client,
    error::Error,
    output::{self, Output, tabulate, warn},
};

const TYPES: [&str; 2] = ["node-affinity", "resource-affinity"];

/// Manage the affinity rules, which decide where HA resources run.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  ha-manager rules add node-affinity db-home --resources vm:100,ct:101 --nodes hp1:2,hp2 --strict 1
  ha-manager rules add resource-affinity web-apart --resources vm:200,vm:201 --affinity negative
  ha-manager rules set node-affinity db-home --disable 1
  ha-manager rules list")]
pub(crate) enum Command {
    /// Create a rule. Running guests that violate it are moved.
    Add(RuleArgs),
    /// Update a rule. Running guests that violate it are moved.
    Set(SetArgs),
    /// Remove a rule.
    Remove {
        /// Rule name
        rule: String,
    },
    /// List the rules, and whether each is in force.
    List(Filter),
    /// Print the rules with all their settings.
    Config(Filter),
}

impl Command {
    pub(super) fn may_change(&self) -> bool {
        !matches!(self, Command::List(_) | Command::Config(_))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct RuleArgs {
    /// Rule type
    #[arg(value_name = "TYPE", value_parser = TYPES)]
    kind: String,
    /// Rule name
    rule: String,
    /// HA resources, such as vm:100,ct:101
    #[arg(long, value_name = "SID,...")]
    resources: Option<String>,
    /// Node affinity: nodes with optional priorities, such as hp1:2,hp2; the highest priority is preferred
    #[arg(long, value_name = "NODE[:N],...")]
    nodes: Option<String>,
    /// Node affinity: 1 excludes all other nodes [default: 0]
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    strict: Option<String>,
    /// Resource affinity: positive keeps the resources on one node, negative on different nodes
    #[arg(long, value_name = "positive|negative")]
    affinity: Option<String>,
    /// 1: keep the rule, but do not apply it [default: 0]
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    disable: Option<String>,
    /// Free-text comment
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    rule: RuleArgs,
    /// Settings to reset to their defaults
    #[arg(long, value_delimiter = ',', value_name = "SETTING,...")]
    delete: Vec<String>,
    /// Fail unless the rules still have this digest, which 'rules list -o json' shows
    #[arg(long, value_name = "SHA1")]
    digest: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Only rules of this type
    #[arg(long = "type", value_name = "TYPE", value_parser = TYPES)]
    kind: Option<String>,
    /// Only rules that name this resource, such as vm:100 or 100
    #[arg(long, value_name = "SID")]
    resource: Option<String>,
}

#[derive(Debug, Serialize)]
struct Rule {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    /// `active`, `disabled` or `ignored`.
    state: &'static str,
    settings: BTreeMap<String, String>,
    errors: Vec<String>,
    digest: String,
}

impl Rule {
    fn get(&self, key: &str) -> &str {
        self.settings.get(key).map_or("", String::as_str)
    }
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        Command::Add(rule) => set(SetRuleRequest { add: true, ..request(rule) }, client).await,
        Command::Set(SetArgs { rule, delete, digest }) => {
            let mut request = SetRuleRequest { digest: digest.unwrap_or_default(), ..request(rule) };
            request.settings.extend(delete.into_iter().map(|key| Setting { key, value: String::new() }));
            set(request, client).await
        }
        Command::Remove { rule } => {
            let request = client.request(RemoveRuleRequest { name: rule, ..Default::default() });
            client.ha().remove_rule(request).await?;
            Ok(())
        }
        Command::List(filter) => show(&filter, table, client, out).await,
        Command::Config(filter) => show(&filter, sections, client, out).await,
    }
}

fn request(args: RuleArgs) -> SetRuleRequest {
    let settings = given([
        ("affinity", args.affinity),
        ("nodes", args.nodes),
        ("resources", args.resources),
        ("strict", args.strict),
        ("disable", args.disable),
        ("comment", args.comment),
    ]);
    SetRuleRequest { name: args.rule, r#type: args.kind, settings, ..Default::default() }
}

async fn set(request: SetRuleRequest, client: &Client) -> Result<(), Error> {
    client.ha().set_rule(client.request(request)).await?;
    Ok(())
}

async fn show(
    filter: &Filter,
    text: fn(&[Rule]) -> String,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(ListRulesRequest {});
    let response = client.ha().list_rules(request).await?.into_inner();
    let rule = |rule: quorate_proto::ha::v1::Rule| Rule {
        state: match (rule.disabled, rule.errors.is_empty()) {
            (true, _) => "disabled",
            (false, true) => "active",
            (false, false) => "ignored",
        },
        name: rule.name,
        kind: rule.r#type,
        // The first line of a repeated key applies.
        settings: rule.settings.into_iter().rev().map(|setting| (setting.key, setting.value)).collect(),
        errors: rule.errors,
        digest: response.digest.clone(),
    };
    let rules: Vec<Rule> = response.rules.into_iter().map(rule).filter(|rule| filter.matches(rule)).collect();
    out.answer(&rules, || text(&rules))?;
    for rule in rules.iter().filter(|_| !out.is_json()) {
        for error in &rule.errors {
            warn(format!("rule '{}' is ignored: {error}", output::printable(&rule.name)));
        }
    }
    Ok(())
}

impl Filter {
    fn matches(&self, rule: &Rule) -> bool {
        let mut named = quorate_formats::syntax::text::list(rule.get("resources"));
        let is_same = |one: &str, other: &str| one.rsplit(':').next() == other.rsplit(':').next();
        self.kind.as_ref().is_none_or(|kind| *kind == rule.kind)
            && self.resource.as_ref().is_none_or(|sid| named.any(|one| is_same(one, sid)))
    }
}

fn table(rules: &[Rule]) -> String {
    let row = |rule: &Rule| {
        let strict = quorate_formats::syntax::property::boolean(rule.get("strict")) == Some(true);
        let placement = match rule.get("affinity") {
            "positive" => "together".to_owned(),
            "negative" => "apart".to_owned(),
            _ if strict => format!("only {}", rule.get("nodes")),
            _ => rule.get("nodes").to_owned(),
        };
        let cells = [rule.name.as_str(), &rule.kind, rule.state, rule.get("resources"), &placement];
        cells.map(|cell| output::printable(cell).into_owned()).to_vec()
    };
    tabulate(&["RULE", "TYPE", "STATE", "RESOURCES", "PLACEMENT"], rules.iter().map(row))
}

fn sections(rules: &[Rule]) -> String {
    let sections = rules.iter().map(|rule| section(&format!("{}: {}", rule.kind, rule.name), &rule.settings));
    sections.collect::<Vec<_>>().join("\n")
}
