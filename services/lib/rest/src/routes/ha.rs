//! `/cluster/ha`: resources, groups, rules and the status of high availability.

use quorate_formats::{
    settings::{HA_GROUPS, HA_RESOURCES, HA_RULES, excerpt},
    syntax::text,
};
use quorate_proto::ha::v1::{
    self as api,
    command_request::{Command, Move},
    ha_service_client::HaServiceClient,
};
use serde_json::{Value, json};

use super::section;
use crate::{
    Channel, Context, Error, MESSAGE_MAX, Param, Result, Route,
    reply::{flag, object},
};

const RULE_TYPES: [&str; 2] = ["node-affinity", "resource-affinity"];

pub(super) fn routes() -> Vec<Route> {
    let (resource, group) = ("/cluster/ha/resources/{sid}", "/cluster/ha/groups/{group}");
    let rule = "/cluster/ha/rules/{rule}";
    let node = || [Param::string("node").required().describe("The target node.")];
    let replica = || {
        [Param::string("replica").describe(
            "The node for the synchronous replica of a VM's local disks, 'auto' or 'none'. Default for a new resource: auto.",
        )]
    };
    vec![
        Route::get("/cluster/ha/resources", "List the HA resources.", list_resources)
            .params([Param::choice("type", &["vm", "ct"])]),
        Route::post("/cluster/ha/resources", "Have HA manage a guest.", |c| set_resource(c, true))
            .params([Param::string("sid").required(), Param::choice("type", &["vm", "ct"])])
            .params(section::params(&HA_RESOURCES.keys, false))
            .params(replica()),
        Route::get(resource, "Read an HA resource.", read_resource),
        Route::put(resource, "Change an HA resource.", |c| set_resource(c, false))
            .params(section::params(&HA_RESOURCES.keys, true))
            .params(replica()),
        Route::delete(resource, "Stop managing a guest; its run state does not change.", remove_resource)
            .params([Param::boolean("purge").describe("Also remove it from the rules. Default: 1.")]),
        Route::post(format!("{resource}/migrate"), "Request a live migration.", |c| {
            command(c, Command::Migrate)
        })
        .params(node()),
        Route::post(format!("{resource}/relocate"), "Request a restart on another node.", |c| {
            command(c, Command::Relocate)
        })
        .params(node()),
        Route::get("/cluster/ha/groups", "List the HA groups.", list_groups),
        Route::post("/cluster/ha/groups", "Create an HA group.", |c| set_group(c, true))
            .params([Param::string("group").required(), Param::choice("type", &["group"])])
            .params(section::params(&HA_GROUPS.keys, false)),
        Route::get(group, "Read an HA group.", read_group),
        Route::put(group, "Change an HA group.", |c| set_group(c, false))
            .params(section::params(&HA_GROUPS.keys, true)),
        Route::delete(group, "Delete an HA group.", remove_group),
        Route::get("/cluster/ha/rules", "List the HA rules.", list_rules)
            .params([Param::choice("type", &RULE_TYPES), Param::string("resource")]),
        Route::post("/cluster/ha/rules", "Create an HA rule.", |c| set_rule(c, true))
            .params([Param::string("rule").required(), Param::choice("type", &RULE_TYPES).required()])
            .params(section::params(&HA_RULES.keys, false)),
        Route::get(rule, "Read an HA rule.", read_rule),
        Route::put(rule, "Change an HA rule.", |c| set_rule(c, false))
            .params([Param::choice("type", &RULE_TYPES)])
            .params(section::params(&HA_RULES.keys, true)),
        Route::delete(rule, "Delete an HA rule.", remove_rule),
        Route::get("/cluster/ha/status/current", "Read the HA status as a list.", current),
        Route::get("/cluster/ha/status/manager_status", "Read the status of the HA manager.", manager_status),
        Route::post(
            "/cluster/ha/status/disarm-ha",
            "Stop fencing and recovery in the whole cluster.",
            disarm,
        )
        .params([Param::choice("resource-mode", &["freeze", "ignore"]).required()]),
        Route::post("/cluster/ha/status/arm-ha", "Resume fencing and recovery.", arm),
    ]
}

fn client(c: &Context) -> HaServiceClient<Channel> {
    HaServiceClient::new(c.local()).max_decoding_message_size(MESSAGE_MAX)
}

fn settings(c: &Context, other: &[&str]) -> Result<Vec<api::Setting>> {
    Ok(section::settings(c, other)?.into_iter().map(|(key, value)| api::Setting { key, value }).collect())
}

/// A section of an HA file. `id` is the key and the value of its name.
fn describe(id: (&str, String), kind: &str, settings: Vec<api::Setting>, digest: &str) -> Value {
    let mut described = json!({});
    // The first line of a repeated key applies.
    for api::Setting { key, value } in settings.into_iter().rev() {
        let number = match key.as_str() {
            "failback" | "nofailback" | "restricted" | "strict" | "disable" if value.is_empty() => Some(1),
            "failback" | "nofailback" | "restricted" | "strict" | "disable" | "max_restart"
            | "max_relocate" => value.parse::<u32>().ok(),
            _ => None,
        };
        described[key] = number.map_or(Value::String(value), Value::from);
    }
    described[id.0] = json!(id.1);
    described["type"] = json!(kind);
    described["digest"] = json!(digest);
    described
}

async fn resources(c: &Context) -> Result<Vec<Value>> {
    let request = api::ListResourcesRequest { sid: c.text("sid"), ..Default::default() };
    let api::ListResourcesResponse { resources, digest, .. } =
        client(c).list_resources(request).await?.into_inner();
    let described = resources.into_iter().filter_map(|api::Resource { sid, settings }| {
        let kind = if sid.starts_with("ct:") { "ct" } else { "vm" };
        c.str("type").is_none_or(|only| only == kind).then(|| describe(("sid", sid), kind, settings, &digest))
    });
    Ok(described.collect())
}

async fn list_resources(c: Context) -> Result<Value> {
    let mut resources = resources(&c).await?;
    // Ansible compares the listed comment with an empty one, and would otherwise report a change on every run.
    for resource in resources.iter_mut().filter(|resource| resource.get("comment").is_none()) {
        resource["comment"] = json!("");
    }
    Ok(resources.into())
}

async fn read_resource(c: Context) -> Result<Value> {
    let unknown = || Error::failed(format!("no such resource '{}'", excerpt(&c.text("sid"))));
    resources(&c).await?.pop().ok_or_else(unknown)
}

async fn set_resource(c: Context, add: bool) -> Result<Value> {
    let sid = match (c.text("sid"), c.str("type")) {
        (sid, Some(kind)) if !sid.contains(':') => format!("{kind}:{sid}"),
        (sid, Some(kind)) if !sid.starts_with(kind) => {
            return Err(Error::param("type", format!("does not match the resource '{}'", excerpt(&sid))));
        }
        (sid, _) => sid,
    };
    let settings = settings(&c, &["sid", "type", "replica"])?;
    let request =
        api::SetResourceRequest { sid, settings, add, digest: c.text("digest"), replica: c.text("replica") };
    client(&c).set_resource(request).await?;
    Ok(Value::Null)
}

async fn remove_resource(c: Context) -> Result<Value> {
    let keep_in_rules = c.bool("purge") == Some(false);
    client(&c).remove_resource(api::RemoveResourceRequest { sid: c.text("sid"), keep_in_rules }).await?;
    Ok(Value::Null)
}

async fn command(c: Context, command: fn(Move) -> Command) -> Result<Value> {
    let resource = resources(&c).await?.pop().unwrap_or_default();
    let command = Some(command(Move { sid: c.text("sid"), node: c.text("node") }));
    let along = client(&c).command(api::CommandRequest { command }).await?.into_inner().comigrated;
    Ok(object(json!({
        "sid": resource["sid"], "requested-node": c.text("node"),
        "comigrated-resources": (!along.is_empty()).then_some(along),
    })))
}

async fn groups(c: &Context) -> Result<Vec<Value>> {
    let api::ListGroupsResponse { groups, digest } =
        client(c).list_groups(api::ListGroupsRequest {}).await?.into_inner();
    Ok(groups.into_iter().map(|one| describe(("group", one.name), "group", one.settings, &digest)).collect())
}

/// The section that the path parameter `key` names.
fn find(c: &Context, key: &str, sections: Vec<Value>) -> Result<Value> {
    let name = c.text(key);
    let found = sections.into_iter().rfind(|section| section[key] == name);
    found.ok_or_else(|| Error::failed(format!("no such ha {key} '{}'", excerpt(&name))))
}

async fn list_groups(c: Context) -> Result<Value> {
    groups(&c).await.map(Value::from)
}

async fn read_group(c: Context) -> Result<Value> {
    find(&c, "group", groups(&c).await?)
}

async fn set_group(c: Context, add: bool) -> Result<Value> {
    let settings = settings(&c, &["group", "type"])?;
    let request =
        api::SetGroupRequest { name: c.text("group"), settings, add: Some(add), digest: c.text("digest") };
    client(&c).set_group(request).await?;
    Ok(Value::Null)
}

async fn remove_group(c: Context) -> Result<Value> {
    client(&c).remove_group(api::RemoveGroupRequest { name: c.text("group") }).await?;
    Ok(Value::Null)
}

async fn rules(c: &Context) -> Result<Vec<Value>> {
    let api::ListRulesResponse { rules, digest } =
        client(c).list_rules(api::ListRulesRequest {}).await?.into_inner();
    let described = rules.into_iter().map(|rule| {
        let mut described = describe(("rule", rule.name), &rule.r#type, rule.settings, &digest);
        if rule.disabled {
            described["disable"] = json!(1);
        }
        if !rule.errors.is_empty() {
            described["errors"] = json!({"resources": rule.errors.join("; ")});
        }
        described
    });
    Ok(described.collect())
}

async fn list_rules(c: Context) -> Result<Value> {
    let mut rules = rules(&c).await?;
    rules.retain(|rule| {
        let mut resources = text::list(rule["resources"].as_str().unwrap_or_default());
        c.str("type").is_none_or(|kind| rule["type"] == kind)
            && c.str("resource")
                .is_none_or(|sid| resources.any(|one| one.rsplit(':').next() == sid.rsplit(':').next()))
    });
    Ok(rules.into())
}

async fn read_rule(c: Context) -> Result<Value> {
    find(&c, "rule", rules(&c).await?)
}

async fn set_rule(c: Context, add: bool) -> Result<Value> {
    let settings = settings(&c, &["rule", "type"])?;
    let (name, r#type, digest) = (c.text("rule"), c.text("type"), c.text("digest"));
    client(&c).set_rule(api::SetRuleRequest { name, r#type, settings, add, digest }).await?;
    Ok(Value::Null)
}

async fn remove_rule(c: Context) -> Result<Value> {
    client(&c).remove_rule(api::RemoveRuleRequest { name: c.text("rule"), ..Default::default() }).await?;
    Ok(Value::Null)
}

async fn disarm(c: Context) -> Result<Value> {
    client(&c).disarm(api::DisarmRequest { resource_mode: c.text("resource-mode") }).await?;
    Ok(Value::Null)
}

async fn arm(c: Context) -> Result<Value> {
    client(&c).arm(api::ArmRequest {}).await?;
    Ok(Value::Null)
}

async fn status(c: &Context) -> Result<api::GetStatusResponse> {
    Ok(client(c).get_status(api::GetStatusRequest {}).await?.into_inner())
}

async fn current(c: Context) -> Result<Value> {
    let status = status(&c).await?;
    let quorum =
        if status.quorate { "OK".to_owned() } else { format!("No quorum on node '{}'!", status.node) };
    let mut entries = vec![json!({
        "id": "quorum", "type": "quorum", "node": status.node, "status": quorum, "quorate": flag(status.quorate),
    })];
    if !status.master.is_empty() {
        let state = if status.master_active { "active" } else { "old timestamp - dead?" };
        entries.push(json!({
            "id": "master", "type": "master", "node": status.master, "status": format!("{} ({state})", status.master),
            "timestamp": status.master_time.map(|time| time.seconds),
        }));
    }
    entries.extend(status.nodes.iter().map(|api::Node { name, state, time, .. }| {
        json!({
            "id": format!("lrm:{name}"), "type": "lrm", "node": name, "status": format!("{name} ({state})"),
            "timestamp": time.map(|time| time.seconds),
        })
    }));
    entries.extend(status.services.iter().map(|api::Service { sid, node, state, wanted, protection, .. }| {
        // The manager treats a disabled resource as a stopped one.
        let shown = if wanted == "disabled" && state == "stopped" { wanted } else { state };
        let verdict = protection.as_ref();
        json!({
            "id": format!("service:{sid}"), "type": "service", "sid": sid, "node": node, "state": shown,
            "crm_state": state, "request_state": wanted, "status": format!("{sid} ({node}, {shown})"),
            "protection": verdict.map(|it| it.state().as_str_name().trim_start_matches("STATE_").to_ascii_lowercase()),
            "protection_since": verdict.and_then(|it| it.since).map(|time| time.seconds),
            "protection_reason": verdict.map(|it| &it.reason).filter(|text| !text.is_empty()),
            "protection_remedy": verdict.map(|it| &it.remedy).filter(|text| !text.is_empty()),
        })
    }));
    if !status.resource_mode.is_empty() {
        entries.push(json!({
            "id": "fencing", "type": "fencing", "node": status.node, "armed-state": status.armed_state,
            "resource_mode": status.resource_mode, "status": format!("{} ({})", status.armed_state, status.resource_mode),
        }));
    }
    Ok(entries.into_iter().map(object).collect())
}

async fn manager_status(c: Context) -> Result<Value> {
    let status = status(&c).await?;
    let services = status.services.iter().map(|one| {
        let target = (!one.target.is_empty()).then_some(&one.target);
        (&one.sid, object(json!({"node": one.node, "state": one.state, "target": target})))
    });
    let agents = status.nodes.iter().map(|node| {
        let mode = match node.state.as_str() {
            "maintenance mode" => "maintenance",
            "restarting" => "restart",
            "shutting down" => "shutdown",
            _ => "active",
        };
        let state = if node.state == "active" { "active" } else { "wait_for_agent_lock" };
        (
            &node.name,
            object(json!({"mode": mode, "state": state, "timestamp": node.time.map(|time| time.seconds)})),
        )
    });
    let manager = json!({
        "master_node": (!status.master.is_empty()).then_some(&status.master),
        "timestamp": status.master_time.map(|time| time.seconds),
        "node_status": status.nodes.iter().map(|node| (&node.name, node.manager_state.as_str())).collect::<Value>(),
        "service_status": services.collect::<Value>(),
    });
    Ok(json!({
        "manager_status": object(manager),
        "lrm_status": agents.collect::<Value>(),
        "quorum": {"node": status.node, "quorate": flag(status.quorate)},
    }))
}
