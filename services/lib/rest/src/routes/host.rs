//! A node's time zone, DNS settings and hosts file.

use quorate_formats::resolv_conf::is_nameserver;
use quorate_proto::system::v1 as api;
use serde_json::{Value, json};

use super::system::client;
use crate::{Context, Error, Param, Result, Route};

const SERVERS: [&str; 3] = ["dns1", "dns2", "dns3"];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/nodes/{node}/time", "Get the node's time and time zone.", time),
        Route::put("/nodes/{node}/time", "Change the node's time zone.", set_time_zone)
            .params([Param::string("timezone").required().describe("Such as Europe/Vienna.")]),
        Route::get("/nodes/{node}/dns", "Get the node's DNS settings.", dns),
        Route::put("/nodes/{node}/dns", "Replace the DNS settings. Reserved for root on a node.", set_dns)
            .params([Param::list("search").required().describe("The search domains.")])
            .params(SERVERS.map(Param::string)),
        Route::get("/nodes/{node}/hosts", "Read the node's /etc/hosts.", hosts),
        Route::post("/nodes/{node}/hosts", "Replace /etc/hosts. Reserved for root on a node.", set_hosts)
            .params([
                Param::string("data").required(),
                Param::string("digest").describe("Fail if the file no longer has this digest."),
            ]),
    ]
}

async fn time(c: Context) -> Result<Value> {
    let now = client(&c).get_time(api::GetTimeRequest {}).await?.into_inner();
    let time = now.time.unwrap_or_default().seconds;
    Ok(json!({ "timezone": now.time_zone, "time": time, "localtime": time + i64::from(now.offset_seconds) }))
}

async fn set_time_zone(c: Context) -> Result<Value> {
    client(&c).set_time_zone(api::SetTimeZoneRequest { time_zone: c.text("timezone") }).await?;
    Ok(Value::Null)
}

async fn dns(c: Context) -> Result<Value> {
    let api::GetDnsResponse { search, servers } =
        client(&c).get_dns(api::GetDnsRequest {}).await?.into_inner();
    let search = (!search.is_empty()).then(|| ("search", search.join(" ")));
    Ok(SERVERS.into_iter().zip(servers).chain(search).collect())
}

async fn set_dns(c: Context) -> Result<Value> {
    let mut servers = Vec::new();
    for name in SERVERS {
        match c.str(name) {
            None | Some("") => {}
            Some(address) if is_nameserver(address) => servers.push(address.to_owned()),
            Some(_) => return Err(Error::param(name, "expected an IP address")),
        }
    }
    client(&c).set_dns(api::SetDnsRequest { search: c.list("search"), servers }).await?;
    Ok(Value::Null)
}

async fn hosts(c: Context) -> Result<Value> {
    let file = client(&c).get_hosts(api::GetHostsRequest {}).await?.into_inner();
    Ok(json!({ "data": file.text, "digest": file.digest }))
}

async fn set_hosts(c: Context) -> Result<Value> {
    client(&c).set_hosts(api::SetHostsRequest { text: c.text("data"), digest: c.text("digest") }).await?;
    Ok(Value::Null)
}
