//! Signs a request on the QNetd server over ssh. This runs in the client because it needs the user's ssh keys and agent.

use std::io::{self, IsTerminal as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{error::Error, pvecm::ssh};

/// Separates the two certificates in the script's output.
const MARK: &str = "== cluster ==";

/// Runs on the QNetd server. `NAME` is replaced by the cluster's name; standard input is the request in base64.
const SCRIPT: &str = "set -e; d=/etc/corosync/qnetd/nssdb; \
    [ -e $d/cert9.db ] || [ -e $d/cert8.db ] || corosync-qnetd-certutil -i >&2; \
    f=$(mktemp); trap 'rm -f $f' EXIT; base64 -d > $f; corosync-qnetd-certutil -s -c $f -n NAME >&2; \
    base64 -w 0 $d/qnetd-cacert.crt; echo; echo '== cluster =='; base64 -w 0 $d/cluster-NAME.crt; echo";

/// Has a request signed; returns the CA's certificate and the cluster's.
pub(super) fn sign(address: &str, cluster: &str, request: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Error> {
    let failed =
        |why: String| Error::invalid(format!("use_ssh: {why}; without ssh: 'pvecm qdevice request'"));
    if address.starts_with('-') {
        return Err(failed(format!("invalid address '{address}'")));
    }
    // The name becomes part of a shell script. pvecm only creates names that pass this check.
    if !cluster.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(failed(format!(
            "cluster name '{cluster}' has characters other than letters, digits and hyphens"
        )));
    }
    // On a terminal, ssh may ask for the host key's confirmation and for root's password.
    let batch_mode = if io::stdin().is_terminal() { "BatchMode=no" } else { "BatchMode=yes" };
    let call = ssh::as_root(address, &[batch_mode], &SCRIPT.replace("NAME", cluster));
    let printed = ssh::run(call.input(STANDARD.encode(request)), &format!("signing as root@{address}"));
    parse(&printed.map_err(failed)?).ok_or_else(|| failed(format!("unexpected output from {address}")))
}

fn parse(answer: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (ca, certificate) = answer.split_once(MARK)?;
    Some((STANDARD.decode(ca.trim()).ok()?, STANDARD.decode(certificate.trim()).ok()?))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_answer_is_two_certificates() {
        assert_eq!(parse("Y2E=\n== cluster ==\nY2VydA==\n"), Some((b"ca".to_vec(), b"cert".to_vec())));
        assert_eq!(parse("Y2E=\n"), None);
        assert_eq!(parse("!\n== cluster ==\nY2VydA==\n"), None);
    }

    /// With a stand-in for corosync-qnetd-certutil: the request comes back as the certificate.
    #[test]
    fn the_script_has_the_request_signed_and_makes_an_authority_only_once() {
        use std::os::unix::fs::PermissionsExt as _;

        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display().to_string();
        let certutil = dir.path().join("corosync-qnetd-certutil");
        let text = format!(
            "#!/bin/sh -e\ncd {at}\necho made >&2\n\
             if [ $1 = -i ]; then [ ! -e cert9.db ]; echo ca > qnetd-cacert.crt; touch cert9.db; exit; fi\n\
             [ \"$1 $2 $4 $5\" = '-s -c -n lab' ]; cp \"$3\" cluster-lab.crt\n"
        );
        std::fs::write(&certutil, text).unwrap();
        std::fs::set_permissions(&certutil, std::fs::Permissions::from_mode(0o755)).unwrap();

        let script = SCRIPT.replace("NAME", "lab").replace("/etc/corosync/qnetd/nssdb", &at);
        let path = format!("{at}:{}", std::env::var("PATH").unwrap_or_default());
        for request in ["one", "two"] {
            let script = format!("echo {} | {{ {script}; }}", STANDARD.encode(request));
            let output = Command::new("sh").args(["-c", &script]).env("PATH", &path).output().unwrap();
            let said = String::from_utf8(output.stdout).unwrap();
            assert_eq!(parse(&said), Some((b"ca\n".to_vec(), request.into())), "{:?}", output.stderr);
        }
    }

    #[test]
    fn nothing_that_a_shell_would_read_reaches_it() {
        for (address, cluster) in [("-oProxyCommand=x", "lab"), ("10.0.0.9", "a;b"), ("10.0.0.9", "$(x)")] {
            assert!(matches!(sign(address, cluster, b""), Err(Error::Parameters(_))), "{address} {cluster}");
        }
    }
}
