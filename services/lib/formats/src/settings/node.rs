//! The settings of `nodes/NODE/config`. Source: pvenode(1).

use super::schema::{
    Schema,
    Values::{Any, OneOf, Other, Range},
    ignored, implemented, lenient,
};
use crate::node_options::{ONBOOT_DELAY, ONBOOT_DELAY_MAX};

/// `nodes/NODE/config`.
pub static NODE: Schema = lenient(&[
    implemented("description", Any, "stored, as the file's comment lines"),
    implemented(ONBOOT_DELAY, Range(0, ONBOOT_DELAY_MAX), "seconds to wait before the onboot guests start"),
    implemented("ballooning-target", OneOf("80"), "the default"),
    ignored("ballooning-target", Other, "ballooning aims at 80% of the host's memory"),
    ignored("wakeonlan", Any, "no wake-on-LAN packets are sent"),
    ignored("acme acmedomain[6]", Any, "no certificate is ordered or renewed"),
]);
