//! The output of `vim-cmd`, the client of the ESXi host's management daemon.

use super::{DatastorePath, Error, quoted};

/// The most VMs of a host. ESXi runs at most 1024.
const VMS_MAX: usize = 4096;

/// A registered VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// Its number on this host. It gets another one whenever it is registered.
    pub id: u32,
    /// Its display name.
    pub name: String,
    /// Its `.vmx` file.
    pub file: DatastorePath,
}

/// The power state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// It runs.
    On,
    /// It is stopped.
    Off,
    /// It is stopped, with its memory in a file.
    Suspended,
}

/// Parses the table of `vmsvc/getallvms`. Its last column, the notes, can span lines that look like rows, so a caller
/// confirms a row with [`power`] before it acts on it.
///
/// # Errors
/// If the table has no heading, or too many rows.
pub fn registrations(output: &str) -> Result<Vec<Registration>, Error> {
    let mut lines = output.lines().skip_while(|line| !line.starts_with("Vmid "));
    let missing = || Error::new("vim-cmd vmsvc/getallvms", format!("unexpected output {}", quoted(output)));
    lines.next().ok_or_else(missing)?;
    let found: Vec<_> = lines.filter_map(registration).take(VMS_MAX + 1).collect();
    if found.len() > VMS_MAX {
        return Err(Error::new("vim-cmd vmsvc/getallvms", format!("it lists more than {VMS_MAX} VMs")));
    }
    Ok(found)
}

/// Parses a row, such as `7   web   [datastore1] web/web.vmx   debian12_64Guest   vmx-21   notes`.
fn registration(line: &str) -> Option<Registration> {
    let (id, rest) = line.split_once(' ')?;
    // At least three blanks separate the columns, and a name can contain brackets.
    let (name, rest) = rest.trim_start().split_at(rest.trim_start().find("   [")?);
    let end = rest.find(".vmx   ")? + ".vmx".len();
    let file = DatastorePath::from_bracketed(rest[..end].trim_start()).ok()?;
    let name = name.trim_end().replace(char::is_control, "?");
    Some(Registration { id: id.parse().ok()?, name, file })
}

/// Parses the output of `vmsvc/get.summary` for the VM whose `.vmx` file is `file`.
///
/// # Errors
/// If it is the summary of another VM, or ambiguous.
pub fn power(summary: &str, file: &DatastorePath) -> Result<Power, Error> {
    let error = |reason: String| Error::new("vim-cmd vmsvc/get.summary", reason);
    let field = |name: &'static str| match fields(summary, name).collect::<Vec<_>>()[..] {
        [value] => Ok(value.trim_matches('"')),
        _ => Err(error(format!("expected one field {name} in the summary of {file}"))),
    };
    let actual = DatastorePath::from_bracketed(field("vmPathName")?).map_err(error)?;
    if actual != *file {
        return Err(error(format!("the VM's file is {actual}, but the list of VMs says {file}")));
    }
    match field("powerState")? {
        "poweredOn" => Ok(Power::On),
        "poweredOff" => Ok(Power::Off),
        "suspended" => Ok(Power::Suspended),
        other => Err(error(format!("unknown power state {}", quoted(other)))),
    }
}

/// Whether a summary shows that the tools run in the guest, which a shutdown needs.
#[must_use]
pub fn has_running_tools(summary: &str) -> bool {
    fields(summary, "toolsRunningStatus").next().is_some_and(|status| status != "\"guestToolsNotRunning\"")
}

/// Whether the output of `hostsvc/autostartmanager/get_autostartseq` starts this VM with the host.
#[must_use]
pub fn has_autostart(output: &str, id: u32) -> bool {
    let key = format!("'vim.VirtualMachine:{id}'");
    let mut entries = fields(output, "key").zip(fields(output, "startAction"));
    entries.any(|(other, action)| other == key && action.eq_ignore_ascii_case("\"powerOn\""))
}

/// The sentence in the fault that a failed command has printed, or else all of its output.
#[must_use]
pub fn fault_message(output: &str) -> &str {
    let message = output.split_once("msg = \"").and_then(|(_, rest)| rest.rsplit_once('"'));
    message.map(|(message, _)| message).filter(|message| !message.is_empty()).unwrap_or(output)
}

/// The values in the lines `name = value,`.
fn fields<'a>(output: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    output.lines().filter_map(move |line| {
        Some(line.trim().strip_prefix(name)?.strip_prefix(" = ")?.trim_end_matches(','))
    })
}
