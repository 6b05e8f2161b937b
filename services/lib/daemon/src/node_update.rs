//! The keys of node.toml for rolling updates, reboots and power-offs.

use std::time::Duration;

/// Longest `update_timeout`, in seconds.
const TIMEOUT_MAX: u64 = 24 * 3600;

/// When the node reboots after its update command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpdateReboot {
    /// If `run/reboot-required` exists.
    #[default]
    IfNeeded,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// How a rolling update treats this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateConfig {
    /// `update_command`: a shell command. Default: apt, but only if the node's root is `/`.
    pub command: Option<String>,
    /// `update_timeout`: the command's time limit. Default: one hour.
    pub timeout: Duration,
    /// `update_reboot`.
    pub reboot: UpdateReboot,
    /// `reboot_command`: a shell command. Default: `systemctl reboot`, but only if the node's root is `/`.
    pub reboot_command: Option<String>,
    /// `poweroff_command`: a shell command. Default: `systemctl poweroff`, but only if the node's root is `/`.
    pub poweroff_command: Option<String>,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            command: None,
            timeout: Duration::from_secs(3600),
            reboot: UpdateReboot::IfNeeded,
            reboot_command: None,
            poweroff_command: None,
        }
    }
}

impl UpdateConfig {
    pub(crate) fn take(raw: &mut crate::node::RawConfig) -> Self {
        let keys = ["update_command", "reboot_command", "poweroff_command"];
        let [command, reboot_command, poweroff_command] = keys.map(|key| {
            raw.take(key, |value| {
                let command = value.as_str().filter(|text| !text.trim().is_empty() && !text.contains('\0'));
                command.map(str::to_owned).ok_or_else(|| "expected a shell command in quotes".to_owned())
            })
        });
        let timeout = raw.take("update_timeout", |value| {
            let seconds = value.as_integer().and_then(|seconds| u64::try_from(seconds).ok());
            let seconds = seconds.filter(|seconds| (1..=TIMEOUT_MAX).contains(seconds));
            seconds
                .map(Duration::from_secs)
                .ok_or_else(|| format!("expected seconds, from 1 to {TIMEOUT_MAX}"))
        });
        let reboot = raw.take("update_reboot", |value| match value.as_str() {
            Some("if-needed") => Ok(UpdateReboot::IfNeeded),
            Some("always") => Ok(UpdateReboot::Always),
            Some("never") => Ok(UpdateReboot::Never),
            _ => Err("expected \"if-needed\", \"always\" or \"never\"".to_owned()),
        });
        Self {
            command,
            timeout: timeout.unwrap_or(Self::default().timeout),
            reboot: reboot.unwrap_or_default(),
            reboot_command,
            poweroff_command,
        }
    }
}
