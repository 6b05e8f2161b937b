//! Fetching a URL with curl(1), which brings the host's certificate store, redirects and proxies.
//!
//! The URL and the proxy may hold passwords, so they go through standard input: they are neither options nor in the process list.
//! The body comes through a pipe, so curl ends when guestd does.

use std::{
    io,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command},
    task::JoinHandle,
    time::Duration,
};

/// `--disable` must come first. A transfer that stalls for a minute fails.
const OPTIONS: &str = "--disable --config - --silent --show-error --fail --globoff --location --max-redirs 10 \
    --proto =http,https --connect-timeout 30 --speed-limit 1 --speed-time 60 --dump-header /dev/stderr";
/// The variables that curl inherits. The proxy comes from `datacenter.cfg` alone.
const ENVIRONMENT: [&str; 4] = ["PATH", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// The longest URL, in bytes.
const URL_MAX: usize = 8 << 10;
/// The most bytes of response headers, over all redirects.
const HEADERS_MAX: u64 = 1 << 20;
/// The most bytes that [`text`] returns.
const TEXT_MAX: u64 = 1 << 20;
/// The time for [`text`], with all redirects.
const TEXT_TIMEOUT: Duration = Duration::from_secs(20);
/// The HTTP status of a response that has the whole file.
const OK: u16 = 200;

/// What to fetch.
pub(super) struct Fetch<'a> {
    /// A URL that passed [`check_url`].
    pub(super) url: &'a str,
    /// The proxy, if any.
    pub(super) proxy: Option<&'a str>,
    /// Accept any certificate.
    pub(super) is_insecure: bool,
    /// Follow a redirect from HTTPS to HTTP.
    pub(super) may_downgrade: bool,
    /// Send a HEAD request; the response headers then take the place of the body.
    pub(super) is_head: bool,
}

/// A running curl. Dropping it kills the process.
pub(super) struct Curl {
    child: Child,
    /// The response body.
    pub(super) body: ChildStdout,
    /// The length of the body.
    pub(super) length: Length,
    summary: JoinHandle<Summary>,
}

/// The HTTP status of the last response, and curl's last error message.
#[derive(Default)]
struct Summary {
    status: Option<u16>,
    message: Option<String>,
}

/// The length of a body, from its headers.
#[derive(Clone, Default)]
pub(super) struct Length(Arc<AtomicU64>);

impl Length {
    /// In bytes; 0 while it is unknown.
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Returns the expected form if the text is no HTTP or HTTPS URL.
pub(super) fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    let is_plain = !url.contains(|letter: char| letter.is_control() || letter.is_whitespace());
    if rest.is_empty() || rest.starts_with('/') || !is_plain || url.len() > URL_MAX {
        return Err(format!(
            "expected http://HOST/PATH or https://HOST/PATH, without blanks and at most {URL_MAX} bytes"
        ));
    }
    Ok(())
}

/// Fetches a short response into memory.
pub(super) async fn text(fetch: &Fetch<'_>) -> Result<String, String> {
    let response = async {
        let (mut curl, mut body) = (Curl::start(fetch).await?, Vec::new());
        let read = (&mut curl.body).take(TEXT_MAX + 1).read_to_end(&mut body).await;
        if read.map_err(|error| format!("cannot read from curl: {error}"))? as u64 > TEXT_MAX {
            return Err(format!("the response is larger than {} MiB", TEXT_MAX >> 20));
        }
        curl.wait().await.map(|()| String::from_utf8_lossy(&body).into_owned())
    };
    let late = |_| Err(format!("no complete response within {} s", TEXT_TIMEOUT.as_secs()));
    tokio::time::timeout(TEXT_TIMEOUT, response).await.unwrap_or_else(late)
}

/// Starts a stage of a download with three pipes. Dropping the child kills it.
pub(super) fn spawn_piped(
    command: &mut Command,
) -> io::Result<(Child, ChildStdin, ChildStdout, ChildStderr)> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((input, output), errors) = pipes.expect("all three are pipes");
    Ok((child, input, output, errors))
}

impl Curl {
    /// Starts the request.
    pub(super) async fn start(fetch: &Fetch<'_>) -> Result<Self, String> {
        let mut command = Command::new("curl");
        let redirects =
            if fetch.may_downgrade || fetch.url.starts_with("http:") { "=http,https" } else { "=https" };
        command.args(OPTIONS.split_whitespace()).args(["--proto-redir", redirects]);
        command.args(fetch.is_head.then_some("--head"));
        command.args(fetch.is_insecure.then_some("--insecure")).env_clear();
        command.envs(ENVIRONMENT.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        let (child, mut input, body, errors) = spawn_piped(&mut command)
            .map_err(|error| format!("cannot run curl: {error}; is the package curl installed?"))?;
        let config =
            line("url", fetch.url) + &fetch.proxy.map(|proxy| line("proxy", proxy)).unwrap_or_default();
        input
            .write_all(config.as_bytes())
            .await
            .map_err(|error| format!("cannot pass the URL to curl: {error}"))?;
        let length = Length::default();
        Ok(Self { child, body, summary: tokio::spawn(read_headers(errors, length.clone())), length })
    }

    /// Call this once at the end of the body: returns the cause unless the body is the whole file.
    pub(super) async fn wait(&mut self) -> Result<(), String> {
        let exit = self.child.wait().await.map_err(|error| format!("cannot wait for curl: {error}"))?;
        let Summary { status, message } = (&mut self.summary).await.unwrap_or_default();
        match (exit.success(), message) {
            (true, _) if status == Some(OK) => Ok(()),
            // curl accepts every status below 400.
            (true, _) => Err(format!("the server responded with status {}, not {OK}", status.unwrap_or(0))),
            (false, message) => Err(message.unwrap_or_else(|| format!("curl ended with {exit}"))),
        }
    }
}

/// A line of curl's config file.
fn line(option: &str, value: &str) -> String {
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\r', "\\r").replace('\n', "\\n");
    format!("{option} = \"{escaped}\"\n")
}

/// Follows the headers and messages on curl's standard error.
async fn read_headers(errors: ChildStderr, Length(total): Length) -> Summary {
    let (mut lines, mut summary) =
        (BufReader::new(errors.take(HEADERS_MAX)).split(b'\n'), Summary::default());
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        if line.starts_with("HTTP/") {
            summary.status = line.split_whitespace().nth(1).and_then(|status| status.parse().ok());
            total.store(0, Ordering::Relaxed);
        } else if line.starts_with("curl: (") {
            summary.message = Some(line.chars().filter(|letter| !letter.is_control()).take(300).collect());
        } else if let Some((name, value)) = line.split_once(':')
            && summary.status == Some(OK)
            && name.eq_ignore_ascii_case("content-length")
        {
            total.store(value.trim().parse().unwrap_or(0), Ordering::Relaxed);
        }
    }
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_urls_are_accepted_and_they_stay_one_value() {
        for invalid in [
            "",
            "file:///a",
            "ftp://host/a",
            "-o/a",
            "http://",
            "http:///a",
            "http://host/a\noutput = b",
            "http://host/a b",
        ] {
            assert!(check_url(invalid).is_err(), "{invalid}");
        }
        assert_eq!(check_url("https://user:secret@host:8443/a.iso?b=[1]"), Ok(()));
        assert_eq!(line("url", "a\"\\\nb"), "url = \"a\\\"\\\\\\nb\"\n");
    }
}
