//! The CPU model and its flags. Flags come in layers, of which later ones win: defaults, Hyper-V, the model, the VM.

use std::collections::BTreeMap;

use quorate_formats::{
    guest::keys::KeyError,
    settings::{CPU_MODELS, Finding},
    syntax::{property::Properties, section},
};

use super::{Vm, is_on, passthrough};

/// What each level adds to `qemu64` and to the levels before it. Source: the x86-64 psABI, "Micro-Architecture Levels".
const LEVELS: [(&str, &str); 4] = [
    ("x86-64-v2", "+popcnt;+pni;+sse4.1;+sse4.2;+ssse3"),
    ("x86-64-v2-AES", "+aes"),
    ("x86-64-v3", "+avx;+avx2;+bmi1;+bmi2;+f16c;+fma;+abm;+movbe;+xsave"),
    ("x86-64-v4", "+avx512f;+avx512bw;+avx512cd;+avx512dq;+avx512vl"),
];

/// The highest level up to `wanted` that a host with these flags of /proc/cpuinfo can run. Without flags, it is `wanted`.
#[must_use]
pub fn level_for_host(wanted: &str, host_flags: &[String]) -> Option<&'static str> {
    let has = |flag: &str| {
        host_flags.is_empty() || host_flags.contains(&flag.trim_start_matches('+').replace('.', "_"))
    };
    let levels = &LEVELS[..=LEVELS.iter().position(|(level, _)| *level == wanted)?];
    levels.iter().take_while(|(_, added)| added.split(';').all(has)).last().map(|(level, _)| *level)
}

/// Flags and properties by name. QEMU lets `-flag` win over `+flag` whatever their order, so each is given once.
#[derive(Default)]
struct Flags(BTreeMap<String, String>);

impl Flags {
    /// Adds a `;` list of `+NAME`, `-NAME` and `NAME=VALUE`.
    fn add(&mut self, list: &str) {
        for flag in list.split(';').filter(|flag| !flag.is_empty()) {
            let name = flag.trim_start_matches(['+', '-']).split('=').next().unwrap_or_default();
            self.0.insert(name.replace(['_', '.'], "-"), flag.to_owned());
        }
    }
}

/// The value of `-cpu`.
pub(super) fn option(vm: &Vm<'_>) -> Result<String, KeyError> {
    let own = vm.options("cpu");
    let name = own.get("cputype").unwrap_or(if vm.uses_kvm() { "kvm64" } else { "qemu64" });
    let (name, custom) = resolve(name, &vm.context.host.cpu_models)?;
    let level = LEVELS.iter().position(|(level, _)| *level == name);
    let model = match name.as_str() {
        _ if level.is_some() => "qemu64".to_owned(),
        // An emulator has no host CPU to pass through.
        "host" if !vm.uses_kvm() => "max".to_owned(),
        other => other.to_owned(),
    };
    let mut flags = default_flags(vm, &model);
    LEVELS[..level.map_or(0, |level| level + 1)].iter().for_each(|(_, added)| flags.add(added));
    add_options(vm, &custom, &mut flags);
    add_options(vm, &own, &mut flags);
    if passthrough::has_primary_gpu(vm) {
        flags.add("kvm=off");
    }
    if vm.uses_kvm() && model != "host" {
        // Without it QEMU drops the features that the host lacks, and the VM loses them in a migration.
        flags.add("enforce=on");
        flags.add(vendor(&model));
    }
    Ok(std::iter::once(model).chain(flags.0.into_values()).collect::<Vec<_>>().join(","))
}

/// The model that QEMU must know for a CPU type; `None` if every QEMU has it. `custom_models` is the text of `cpu-models.conf`.
///
/// # Errors
/// [`KeyError`] for a custom model that is missing or invalid.
pub fn required_model(name: &str, custom_models: &str) -> Result<Option<String>, KeyError> {
    let (model, _) = resolve(name, custom_models)?;
    let is_level = LEVELS.iter().any(|(level, _)| *level == model);
    Ok((!is_level && !matches!(model.as_str(), "host" | "max" | "kvm64" | "qemu64")).then_some(model))
}

/// The model or the level of a CPU type, with the options that a custom model adds.
fn resolve(name: &str, custom_models: &str) -> Result<(String, Properties), KeyError> {
    let custom = name.strip_prefix("custom-").map(|name| custom_model(name, custom_models)).transpose()?;
    let model = custom.as_ref().map_or(name, |custom| custom.get("reported-model").unwrap_or("kvm64"));
    // QEMU has dropped the client models.
    Ok((model.replace("Icelake-Client", "Icelake-Server"), custom.unwrap_or_default()))
}

fn custom_model(name: &str, file: &str) -> Result<Properties, KeyError> {
    let error = |reason: String| KeyError::new("cpu", format!("{}: {reason}", CPU_MODELS.path));
    let sections = section::parse(file).map_err(|why| error(why.to_string()))?;
    let found = sections.iter().rfind(|section| section.kind == "cpu-model" && section.name == name);
    let found = found.ok_or_else(|| error(format!("there is no section 'cpu-model: {name}'")))?;
    if let Some(finding) =
        CPU_MODELS.check(&found.kind, name, found.entries()).into_iter().find(Finding::is_rejected)
    {
        return Err(error(finding.to_string()));
    }
    let mut options = Properties::default();
    // The first line of a repeated key applies.
    found.settings.iter().rev().for_each(|(key, value)| options.set(key, value));
    Ok(options)
}

fn default_flags(vm: &Vm<'_>, model: &str) -> Flags {
    let is_enlightened = vm.uses_kvm() && vm.windows() >= if vm.is_uefi() { 8 } else { 6 };
    let mut flags = Flags::default();
    for (applies, list) in [
        (model == "kvm64", "+lahf_lm;+sep"),
        (model == "kvm32", "+sep"),
        (model.starts_with("Opteron"), "-rdtscp"),
        (vm.config.get("ostype") == Some("solaris"), "-x2apic"),
        (vm.uses_kvm(), "+kvm_pv_eoi;+kvm_pv_unhalt"),
        (
            is_enlightened,
            "hv_spinlocks=0x1fff;hv_vapic=on;hv_time=on;hv_reset=on;hv_vpindex=on;hv_runtime=on",
        ),
        (is_enlightened && vm.windows() >= 7, "hv_relaxed=on;hv_synic=on;hv_stimer=on;hv_ipi=on"),
        (is_enlightened && passthrough::has_primary_gpu(vm), "hv_vendor_id=proxmox"),
    ] {
        if applies {
            flags.add(list);
        }
    }
    flags
}

/// Adds the options of a custom model or of the VM.
fn add_options(vm: &Vm<'_>, options: &Properties, flags: &mut Flags) {
    for (name, value) in options.iter() {
        match name {
            "flags" => flags.add(&value.replace("nested-virt", vm.context.host.kvm_flag.unwrap_or("svm"))),
            "hidden" if is_on(options, name) => flags.add("kvm=off"),
            "hidden" => drop(flags.0.remove("kvm")),
            "phys-bits" if value == "host" => flags.add("host-phys-bits=on"),
            "phys-bits" => flags.add(&format!("host-phys-bits=off;phys-bits={value}")),
            "guest-phys-bits" | "hv-vendor-id" | "level" => flags.add(&format!("{name}={value}")),
            _ => {}
        }
    }
}

/// The vendor of a named model. Under KVM, QEMU would otherwise report the host's.
fn vendor(model: &str) -> &'static str {
    let is_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| model.starts_with(prefix));
    if is_any(&["kvm", "qemu", "max", "base", "Dhyana", "YongFeng"]) {
        ""
    } else if is_any(&["EPYC", "Opteron", "athlon", "phenom"]) {
        "vendor=AuthenticAMD"
    } else {
        "vendor=GenuineIntel"
    }
}
