//! Receivers of notifications on loopback: aiosmtpd, Python's HTTP server, and a sendmail script. Failures panic.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde::{Deserialize, de::DeserializeOwned};
use tempfile::TempDir;

/// Debian's interpreter, which sees its packages.
const PYTHON: &str = "/usr/bin/python3";

struct Server {
    child: Child,
    directory: TempDir,
}

impl Server {
    fn start(mode: &str) -> (Self, u16) {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(PYTHON);
        command.args(["-c", include_str!("receivers.py"), mode, Smtp::USER, Smtp::PASSWORD]);
        command.current_dir(&directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut server = Self { child: command.spawn().expect("Python runs"), directory };
        let mut port = String::new();
        BufReader::new(server.child.stdout.take().expect("a pipe")).read_line(&mut port).expect("a line");
        (server, port.trim().parse().expect("the receiver starts"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn received<T: DeserializeOwned>(&self) -> Vec<T> {
        let text = fs::read_to_string(self.file("received")).unwrap_or_default();
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        complete.map(|line| serde_json::from_str(line).expect("a record")).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A decoded mail.
#[derive(Debug, Clone, Deserialize)]
pub struct Mail {
    /// The envelope's sender.
    pub from: String,
    /// The envelope's recipients.
    pub to: Vec<String>,
    /// The subject.
    pub subject: String,
    /// The text, with LF line ends.
    pub body: String,
    /// The names of all headers.
    pub header_names: Vec<String>,
}

/// An SMTP server that requires authentication, rejects the recipient `unknown` of any domain, and defers `full`.
pub struct Smtp {
    /// Its port on 127.0.0.1.
    pub port: u16,
    server: Server,
}

impl Smtp {
    /// The only account.
    pub const USER: &str = "quorate";
    /// Its password.
    pub const PASSWORD: &str = "smtp-s3cret";

    /// Whether aiosmtpd is installed. If not, the test is reported as not run.
    #[must_use]
    pub fn is_installed() -> bool {
        let import = Command::new(PYTHON).args(["-c", "import aiosmtpd"]).output();
        let is_installed = import.is_ok_and(|output| output.status.success());
        if !is_installed {
            crate::skip::not_tested("python3-aiosmtpd is not installed");
        }
        is_installed
    }

    /// Starts it in the mode `insecure`, `starttls` or `tls`.
    #[must_use]
    pub fn start(mode: &str) -> Self {
        let (server, port) = Server::start(mode);
        Self { port, server }
    }

    /// Its certificate, for `SSL_CERT_FILE`.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.server.file("ca.pem")
    }

    /// The accepted mails, oldest first.
    #[must_use]
    pub fn mails(&self) -> Vec<Mail> {
        self.server.received()
    }
}

/// A received HTTP request.
#[derive(Debug, Clone, Deserialize)]
pub struct HttpRequest {
    /// In upper case.
    pub method: String,
    /// The path and the query, still encoded.
    pub path: String,
    /// By name in lower case.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub body: String,
}

/// An HTTP server. At `/small`, it rejects a body of more than 2,000 characters.
pub struct Http {
    /// `http://127.0.0.1:PORT`.
    pub url: String,
    server: Server,
}

impl Http {
    /// Starts it with the status 200.
    #[must_use]
    pub fn start() -> Self {
        let (server, port) = Server::start("http");
        let http = Self { url: format!("http://127.0.0.1:{port}"), server };
        http.set_status(200);
        http
    }

    /// Sets the status of later responses.
    pub fn set_status(&self, status: u16) {
        fs::write(self.server.file("next"), status.to_string()).expect("the status can be written");
        fs::rename(self.server.file("next"), self.server.file("status")).expect("the status can be replaced");
    }

    /// The requests that got a 2xx status, oldest first.
    #[must_use]
    pub fn requests(&self) -> Vec<HttpRequest> {
        self.server.received()
    }
}

/// Installs a sendmail script below a node's root. Returns the file to which it appends its arguments and each mail.
#[must_use]
pub fn install_sendmail(root: &Path) -> PathBuf {
    let program = root.join("usr/sbin/sendmail");
    fs::create_dir_all(root.join("usr/sbin")).expect("the directory can be created");
    fs::write(&program, "#!/bin/sh\nprintf '%s\\n%s\\n' \"$*\" \"$(cat)\" >>\"$0.out\"\n")
        .expect("the script can be written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("its mode can be set");
    program.with_extension("out")
}
