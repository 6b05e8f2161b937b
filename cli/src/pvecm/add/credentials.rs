//! The credentials of a join: a token, a member's root password, or a token fetched over ssh. These steps run in the client
//! because they need the user's terminal, SSH keys and agent.

use std::{
    io::{self, BufRead as _, IsTerminal as _},
    net::IpAddr,
};

use quorate_pki::token::JoinToken;
use quorate_proto::gateway::v1::{GetNodeRequest, GetPeerFingerprintRequest, JoinClusterRequest};

use crate::{
    ask::{ask, blocking},
    client::Client,
    error::Error,
    output::note,
    pvecm::ssh,
};

/// Adds the member's root password and its confirmed fingerprint to the request. A token is accepted in place of the password.
/// Without a terminal, the fingerprint must be given, and the password is the first line of standard input.
pub(super) async fn by_password(request: &mut JoinClusterRequest, client: &Client) -> Result<(), Error> {
    if !io::stdin().is_terminal() && request.fingerprint.is_empty() {
        return Err(Error::TokenMissing);
    }
    let secret = read_secret(format!("Root password for '{}' (or a join token): ", request.address)).await?;
    if secret.is_empty() {
        return Err(Error::TokenMissing);
    }
    if secret.parse::<JoinToken>().is_ok() {
        request.token = secret.trim().to_owned();
        return Ok(());
    }
    if request.fingerprint.is_empty() {
        request.fingerprint = confirmed_fingerprint(&request.address, client).await?;
    }
    request.root_password = secret;
    Ok(())
}

/// The second factor that the member requires beside its root password; empty if none is given.
pub(super) async fn second_factor() -> Result<String, Error> {
    read_secret("TOTP code or recovery key of root@pam: ".to_owned()).await
}

/// Prompts on a terminal, and otherwise reads the next line of standard input.
async fn read_secret(prompt: String) -> Result<String, Error> {
    blocking(move || {
        let secret = if io::stdin().is_terminal() {
            rpassword::prompt_password(prompt)
        } else {
            io::stdin().lock().lines().next().unwrap_or_else(|| Ok(String::new()))
        };
        secret.map_err(Error::unreadable("standard input"))
    })
    .await
}

async fn confirmed_fingerprint(address: &str, client: &Client) -> Result<String, Error> {
    let request =
        client.with_new_deadline().request(GetPeerFingerprintRequest { address: address.to_owned() });
    let response = client.cluster().get_peer_fingerprint(request).await?;
    let fingerprint = response.into_inner().fingerprint;
    let question = format!(
        "The certificate of '{address}' has the SHA-256 fingerprint\n  {fingerprint}\n\
         Compare it on that node: openssl x509 -noout -fingerprint -sha256 -in /etc/pve/local/pve-ssl.pem\n\
         Send the password to that node (yes/no)? "
    );
    match blocking(move || ask(&question)).await?.trim().to_ascii_lowercase().as_str() {
        "yes" | "y" => Ok(fingerprint),
        _ => Err(Error::FingerprintNotConfirmed),
    }
}

/// Runs `pvecm token create` as root on the member. ssh verifies the host key, and may prompt on the terminal.
pub(super) async fn token_over_ssh(address: &str, client: &Client) -> Result<String, Error> {
    let response = client.cluster().get_node(client.with_new_deadline().request(GetNodeRequest {})).await;
    // A node name has no characters that the remote shell would interpret.
    let name = response?.into_inner().node_name;
    let host = host_of(address).to_owned();
    let failed = |why: String| {
        Error::invalid(format!("use_ssh: {why}; without --use_ssh, the root password or a token is used"))
    };
    blocking(move || {
        let remote = format!("pvecm token create --lifetime 5m --node {name}");
        let what = format!("'{remote}' as root@{host}");
        let printed = ssh::run(ssh::as_root(&host, &[], &remote), &what).map_err(failed)?;
        // The remote shell's startup files may print too.
        let token = printed.lines().find(|line| line.parse::<JoinToken>().is_ok());
        token.map(|token| token.trim().to_owned()).ok_or_else(|| failed(format!("{host} returned no token")))
    })
    .await
}

/// Revokes a token of [`token_over_ssh`] that a dry run or a failed join has left, if ssh needs no prompt for that.
pub(super) async fn revoke_over_ssh(address: &str, token: &str) {
    let Ok(token) = token.parse::<JoinToken>() else { return };
    let (id, options) = (token.id, ["BatchMode=yes", "ConnectTimeout=5"]);
    if ssh::as_root(host_of(address), &options, &format!("pvecm token revoke {id}")).run().await.is_err() {
        note(format!("join token {id} was not revoked; if it is unused, it expires within five minutes"));
    }
}

/// An address without the gateway's port.
fn host_of(address: &str) -> &str {
    let host = match address.rsplit_once(':') {
        Some((host, port)) if address.parse::<IpAddr>().is_err() && port.parse::<u16>().is_ok() => host,
        _ => address,
    };
    host.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_gets_the_host_without_the_port_of_the_gateway() {
        let addresses = ["hp1", "hp1:8006", "10.0.0.1:8006", "fd00::1", "[fd00::1]", "[fd00::1]:8006"];
        assert_eq!(addresses.map(host_of), ["hp1", "hp1", "10.0.0.1", "fd00::1", "fd00::1", "fd00::1"]);
    }
}
