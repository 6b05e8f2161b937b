//! A real corosync-qnetd for one test. Needs the packages corosync-qnetd and libnss3-tools.

use std::{
    fs,
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// Whether corosync-qnetd is installed. If not, the test is reported as not run.
pub(crate) fn is_installed() -> bool {
    let is_installed = Command::new("corosync-qnetd").arg("-v").output().is_ok();
    if !is_installed {
        test_support::skip::not_tested("corosync-qnetd is needed: scripts/install-deps system");
    }
    is_installed
}

/// A QNetd server on loopback, killed when it is dropped.
pub(crate) struct Qnetd {
    dir: tempfile::TempDir,
    port: u16,
    tls: &'static str,
    process: Option<Child>,
}

impl Qnetd {
    /// Starts one; `tls` is its option `-s`.
    pub(crate) fn start(tls: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // The port is free now, and no other process binds it explicitly.
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let mut qnetd = Self { dir, port, tls, process: None };
        if tls != "off" {
            qnetd.make_certificates();
        }
        qnetd.restart();
        qnetd
    }

    pub(crate) fn restart(&mut self) {
        self.kill();
        let at = |name: &str| self.dir.path().join(name).display().to_string();
        let settings = format!(
            "nss_db_dir={},lock_file={},local_socket_file={}",
            self.database().display(),
            at("pid"),
            at("sock")
        );
        let port = self.port.to_string();
        let arguments = ["-f", "-4", "-l", "127.0.0.1", "-p", &port, "-s", self.tls, "-S", &settings];
        let log = fs::File::create(self.dir.path().join("log")).unwrap();
        let process =
            Command::new("corosync-qnetd").args(arguments).stderr(log).stdout(Stdio::null()).spawn();
        self.process = Some(process.expect("corosync-qnetd is installed: scripts/install-deps system"));
    }

    /// Polls the port, because the server has no readiness notification.
    pub(crate) async fn until_listening(&self) {
        let address = ("127.0.0.1", self.port);
        let connect = move || tokio::net::TcpStream::connect(address);
        test_support::wait::poll("corosync-qnetd to listen", Duration::from_secs(20), connect).await.unwrap();
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Lines of the quorum section for it.
    pub(crate) fn section(&self, tls: &str, algorithm: &str, votes: &str) -> String {
        format!(
            "  device {{\n    model: net\n    {votes}\n    net {{\n      host: 127.0.0.1\n      port: {}\n      \
             tls: {tls}\n      algorithm: {algorithm}\n    }}\n  }}\n",
            self.port
        )
    }

    fn database(&self) -> PathBuf {
        self.dir.path().join("nssdb")
    }

    /// Equivalent to `corosync-qnetd-certutil -i`, whose directory is fixed.
    fn make_certificates(&self) {
        let database = self.database();
        fs::create_dir(&database).unwrap();
        fs::write(self.dir.path().join("password"), "").unwrap();
        fs::write(self.dir.path().join("noise"), "a test does not need good entropy").unwrap();
        self.certutil(&["-N"], "");
        let ca =
            ["-S", "-n", "QNet CA", "-s", "CN=QNet CA", "-x", "-t", "CT,,", "-m", "101", "-v", "1200", "-2"];
        self.certutil(&ca, "y\n0\ny\n");
        let server = ["-S", "-n", "QNetd Cert", "-s", "CN=Qnetd Server", "-c", "QNet CA"];
        self.certutil(&[&server[..], &["-t", "u,u,u", "-m", "102", "-v", "1200"]].concat(), "");
    }

    fn certutil(&self, arguments: &[&str], input: &str) -> Vec<u8> {
        use std::io::Write as _;
        let path = |name: &str| self.dir.path().join(name);
        let mut command = Command::new("certutil");
        command.args(arguments).arg("-d").arg(self.database()).arg("-f").arg(path("password"));
        if arguments[0] == "-S" {
            command.arg("-z").arg(path("noise"));
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("certutil is installed: scripts/install-deps system");
        // certutil may have ended without reading.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Its port.
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Signs a request in DER as its administrator does; gives the CA's certificate in PEM, and the signed one in DER.
    pub(crate) fn sign(&self, request: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let path = self.dir.path().join("request");
        fs::write(&path, request).unwrap();
        let signed = self.dir.path().join("signed");
        let (request, signed_path) = (path.display().to_string(), signed.display().to_string());
        let sign = ["-C", "-v", "1200", "-m", "103", "-i", &request, "-o", &signed_path, "-c", "QNet CA"];
        self.certutil(&sign, "");
        (self.certutil(&["-L", "-n", "QNet CA", "-a"], ""), fs::read(&signed).unwrap())
    }
}

impl Drop for Qnetd {
    fn drop(&mut self) {
        self.kill();
    }
}
