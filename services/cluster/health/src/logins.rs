//! Findings about accounts: users who cannot log in although they are enabled, invalid lines of `user.cfg`, and
//! realms without TLS.

use clusterd_base::{NodeAccess, daemons::READ, error::Result, read_cache};
use quorate_daemon::{client::deadline, findings::warning};
use quorate_formats::{
    paths::{DOMAINS_CFG, USER_CFG},
    syntax::{property, section},
    users::{Line, UserConfig},
};
use quorate_proto::gateway::v1::{Finding, ListUsersRequest, access_service_client::AccessServiceClient};
use quorate_types::Reason;

use super::evaluate::{finding, some_of};

/// Most users or lines that one finding names.
const NAMED_MAX: usize = 10;

pub(super) async fn findings(node: &NodeAccess) -> Result<Vec<Finding>> {
    let domains = read_cache::get(&node.store, DOMAINS_CFG).await?;
    let realms = domains.map(|file| unencrypted_realms(&file.text())).unwrap_or_default();
    Ok([of_users(node).await?, realms].concat())
}

fn unencrypted_realms(domains: &str) -> Vec<Finding> {
    let of = |realm: &section::Section| {
        let is_secure = realm.get("secure").and_then(property::boolean) == Some(true);
        let option = match realm.kind.as_str() {
            "ldap" | "ad" if realm.get("mode").map_or(!is_secure, |mode| mode == "ldap") => {
                "--mode ldap+starttls"
            }
            "openid" if realm.get("issuer-url")?.starts_with("http:") => "--issuer-url https://HOST",
            _ => return None,
        };
        let name = &realm.name;
        let reason =
            format!("realm '{name}' uses no TLS, so its credentials cross the network in clear text");
        let remedy = format!("run 'pveum realm modify {name} {option}', and change the exposed passwords");
        Some(warning(Reason::RealmUnencrypted, "", &format!("realm:{name}"), reason, &remedy))
    };
    section::parse(domains).unwrap_or_default().iter().filter_map(of).collect()
}

/// The findings about users, and a warning if the restrictions could not be checked.
async fn of_users(node: &NodeAccess) -> Result<Vec<Finding>> {
    let Some(file) = read_cache::get(&node.store, USER_CFG).await? else { return Ok(Vec::new()) };
    let config = UserConfig::parse(&file.content);
    let invalid = config.lines().enumerate().filter(|(_, line)| matches!(line, Line::Invalid(_)));
    let invalid = invalid.map(|(index, _)| (index + 1).to_string()).collect();
    // The gateway decides about logins, so it is the authority on restrictions.
    let mut gateway = AccessServiceClient::new(node.daemons.channel("gatewayd"));
    let users = gateway.list_users(deadline(ListUsersRequest {}, READ)).await;
    let not_checked = users.as_ref().err().map(|status| {
        let reason = format!("login restrictions were not checked: gatewayd: {}", status.message());
        warning(Reason::SettingsNotChecked, "", "check:logins", reason, "run 'pvecm doctor' again")
    });
    let users = users.map(|response| response.into_inner().users).unwrap_or_default();
    let findings = [
        listing(
            Reason::LoginRestricted,
            "users cannot log in, because of their realm, their name or a restriction that cannot be enforced",
            users.into_iter().filter(|user| !user.restriction.is_empty()).map(|user| user.name).collect(),
            "'pvecm user list' shows the cause and the remedy for each",
        ),
        listing(
            Reason::UserCfgInvalid,
            "user.cfg has invalid lines",
            invalid,
            "repair or remove them; until then, users and groups that they name are denied login",
        ),
    ];
    Ok(findings.into_iter().flatten().chain(not_checked).collect())
}

fn listing(id: Reason, what: &str, items: Vec<String>, remedy: &str) -> Option<Finding> {
    (!items.is_empty())
        .then(|| finding(id, "", format!("{what}: {}", some_of(items.into_iter(), NAMED_MAX)), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_realm_without_tls_is_reported() {
        let domains = "pam: pam\n\nldap: old\n\tserver1 a\n\nad: plain\n\tsecure 1\n\tmode ldap\n\nad: legacy\n\tsecure 1\n\n\
                       ldap: new\n\tmode ldap+starttls\n\nopenid: lab\n\tissuer-url http://a\n\nopenid: sso\n\tissuer-url https://a\n";
        let objects: Vec<String> =
            unencrypted_realms(domains).into_iter().map(|found| found.object).collect();
        assert_eq!(objects, ["realm:old", "realm:plain", "realm:lab"]);
    }
}
