//! The settings of `nodes/NODE/config`. Source: pvenode(1).

use super::schema::{
    Schema,
    Values::{Any, Form, OneOf, Other, Range},
    ignored, implemented, lenient, options, strict,
};
use crate::{
    acme::{ID_FORM, is_alias, is_domain, is_domain_list, is_id},
    node_options::{ONBOOT_DELAY, ONBOOT_DELAY_MAX},
};

/// `nodes/NODE/config`.
pub static NODE: Schema = lenient(&[
    implemented("description", Any, "stored, as the file's comment lines"),
    implemented(ONBOOT_DELAY, Range(0, ONBOOT_DELAY_MAX), "seconds to wait before the onboot guests start"),
    implemented("ballooning-target", OneOf("80"), "the default"),
    ignored("ballooning-target", Other, "ballooning aims at 80% of the host's memory"),
    ignored("wakeonlan", Any, "no wake-on-LAN packets are sent"),
    options("acme", None, &ACME),
    options("acmedomain[6]", Some("domain"), &ACME_DOMAIN),
]);

static ACME: Schema = strict(&[
    implemented("account", Form(ID_FORM, is_id), "the ACME account"),
    implemented("domains", Form("a ';' list of DNS names", is_domain_list), "validated over HTTP"),
]);

static ACME_DOMAIN: Schema = strict(&[
    implemented("domain", Form("a DNS name", is_domain), "a name for the node's ACME certificate"),
    implemented("plugin", Form(ID_FORM, is_id), "the plugin that validates it"),
    implemented("alias", Form("a DNS name", is_alias), "the domain that gets the TXT record instead"),
]);
