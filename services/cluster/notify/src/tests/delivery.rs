//! The service against aiosmtpd, an HTTP server and a sendmail script.

use std::{collections::HashMap, env, fs, net::TcpListener, process::Command, time::Duration};

use quorate_client::{ConfigStore, fake::FakeStore};
use quorate_daemon::{Daemon, NodeConfig, Root};
use quorate_proto::cluster::v1::{self as api, notification_service_server::NotificationService as _};
use serde_json::{Value, json};
use test_support::{
    receivers::{Http, Smtp, install_sendmail},
    wait,
};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::*;
use crate::Notifier;

struct Node {
    directory: tempfile::TempDir,
    store: FakeStore,
    configd: CancellationToken,
    notifier: Notifier,
    task: JoinHandle<()>,
}

fn launch(root: Root) -> (Notifier, JoinHandle<()>) {
    let daemon = Daemon::new("clusterd", root, NodeConfig::named("n1".parse().unwrap()));
    let notifier = Notifier::open(&daemon, ConfigStore::local(&daemon.root));
    (notifier.clone(), tokio::spawn(notifier.run(CancellationToken::new())))
}

fn wire(text: &str) -> HashMap<String, api::NotificationValues> {
    settings(text).into_iter().map(|(key, values)| (key, api::NotificationValues { values })).collect()
}

/// Shorter than the timeout of an attempt.
async fn until(what: &str, holds: impl Fn() -> bool) {
    wait::poll(what, Duration::from_secs(14), async || holds().then_some(()).ok_or("not yet")).await.unwrap();
}

impl Node {
    fn start() -> Self {
        let (directory, store) = (tempfile::tempdir().unwrap(), FakeStore::default());
        let configd = store.serve(&Root::new(directory.path()));
        let (notifier, task) = launch(Root::new(directory.path()));
        Self { directory, store, configd, notifier, task }
    }

    async fn create(&self, kind: &str, name: &str, text: &str) {
        let request = api::CreateNotificationEntryRequest {
            kind: kind.into(),
            name: name.into(),
            settings: wire(text),
        };
        self.notifier.create_notification_entry(Request::new(request)).await.unwrap();
    }

    async fn update(&self, kind: &str, name: &str, text: &str, digest: &str) -> Result<(), Status> {
        let (kind, name, digest) = (kind.into(), name.into(), digest.into());
        let request = api::UpdateNotificationEntryRequest { kind, name, settings: wire(text), digest };
        self.notifier.update_notification_entry(Request::new(request)).await.map(drop)
    }

    /// The error, or an empty string.
    async fn test(&self, name: &str) -> String {
        let request = Request::new(api::TestNotificationTargetRequest { name: name.into() });
        self.notifier
            .test_notification_target(request)
            .await
            .err()
            .map(|it| it.message().to_owned())
            .unwrap_or_default()
    }

    async fn send(&self, text: &str, mailto: &[&str]) {
        let request = api::SendNotificationRequest {
            severity: api::NotificationSeverity::Warning.into(),
            title: text.into(),
            message: text.into(),
            mailto: mailto.iter().map(ToString::to_string).collect(),
            key: text.into(),
            ..Default::default()
        };
        self.notifier.send(request).await.unwrap();
    }

    async fn finding(&self, text: &str, is_expected: bool) {
        let probe = async || {
            let found = format!("{:?}", self.notifier.findings().await);
            if found.contains(text) == is_expected { Ok(()) } else { Err(found) }
        };
        wait::poll(text, Duration::from_secs(30), probe).await.unwrap();
    }
}

#[tokio::test]
async fn smtp_authenticates_in_each_mode_and_never_falls_back_to_plain_text() {
    // The trust store is chosen by the environment, so the test runs again in a child process.
    let Some(trusted) = env::var_os("QUORATE_TEST_TRUST_STORE") else {
        if Smtp::is_installed() {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut child = Command::new(env::current_exe().unwrap());
            child.envs(["QUORATE_TEST_TRUST_STORE", "SSL_CERT_FILE"].map(|name| (name, file.path())));
            assert!(child.arg("smtp_authenticates").env_remove("SSL_CERT_DIR").status().unwrap().success());
            assert!(!fs::read(file.path()).unwrap().is_empty(), "the child ran this test");
        }
        return;
    };
    for mode in ["starttls", "tls", "insecure"] {
        let (node, smtp) = (Node::start(), Smtp::start(mode));
        node.store.put("user.cfg", "user:bob@pve:1:0:::bob@example.org:::\n");
        let server = format!("server 127.0.0.1|port {}|mode {mode}|username {}", smtp.port, Smtp::USER);
        let mail = "from-address n1@example.org|author Zoë \"Z\", <ops>|mailto unknown@example.org|mailto-user bob@pve";
        node.create("smtp", "s", &format!("{server}|{mail}|password hunter2")).await;
        node.create("matcher", "m", "target s").await;
        let error = node.test("s").await;
        assert_eq!(error.contains("certificate is not trusted"), mode != "insecure", "{error}");
        fs::copy(smtp.ca_file(), &trusted).unwrap();
        let error = node.test("s").await;
        assert!(error.contains("code 535") && !error.contains("hunter2"), "{error}");

        node.send(AWKWARD, &[]).await;
        node.update("smtp", "s", &format!("password {}", Smtp::PASSWORD), "").await.unwrap();
        node.finding("RCPT TO unknown@example.org", true).await;
        let [mail] = &smtp.mails()[..] else { panic!("{:?}", smtp.mails()) };
        assert_eq!(mail.to, ["bob@example.org"]);
        assert_eq!((&mail.subject, mail.body.trim_end()), (&AWKWARD.replace('\n', " "), AWKWARD));
        assert!(!mail.header_names.contains(&"Bcc".to_owned()));
        if mode == "insecure" {
            node.update("smtp", "s", "mode starttls", "").await.unwrap();
            assert!(node.test("s").await.contains("STARTTLS is not supported"));
        }
    }
}

#[tokio::test]
async fn a_full_mailbox_neither_delays_nor_repeats_the_mail_of_other_recipients() {
    if !Smtp::is_installed() {
        return;
    }
    let (node, smtp) = (Node::start(), Smtp::start("insecure"));
    let server = format!("server 127.0.0.1|port {}|mode insecure|username {}", smtp.port, Smtp::USER);
    let mail = "from-address n1@example.org|mailto full@example.org,zoe@example.org";
    node.create("smtp", "s", &format!("{server}|{mail}|password {}", Smtp::PASSWORD)).await;
    node.create("matcher", "m", "target s").await;
    node.send("1", &[]).await;
    node.send("2", &[]).await;
    node.finding("'s' (2 queued)", true).await;
    node.update("smtp", "s", "mailto zoe@example.org", "").await.unwrap();
    node.finding("'s'", false).await;
    let mails: Vec<_> = smtp.mails().iter().map(|it| format!("{} {}", it.subject, it.to.join(","))).collect();
    assert_eq!(mails, ["1 zoe@example.org", "2 zoe@example.org"]);
}

#[tokio::test]
async fn a_long_message_about_several_nodes_reaches_the_webhook_of_one_in_short() {
    let (node, hook) = (Node::start(), Http::start());
    node.create("webhook", "w", &format!("url {}/small|body {}", hook.url, base64("{{message}}"))).await;
    node.create("matcher", "m", "target w|match-field exact:hostname=n3").await;
    for hosts in ["n1,n2", "n2,n3"] {
        let request = api::SendNotificationRequest {
            title: hosts.into(),
            message: "log ".repeat(2000) + hosts,
            fields: [("hostname".to_owned(), hosts.to_owned())].into(),
            ..Default::default()
        };
        node.notifier.send(request).await.unwrap();
    }
    until("a request", || !hook.requests().is_empty()).await;
    let body = hook.requests().remove(0).body;
    assert!(body.contains("bytes omitted") && body.ends_with("n2,n3"), "{body}");
}

#[tokio::test]
async fn webhook_and_gotify_keep_text_as_text_and_return_no_secret() {
    let (node, hook, gotify) = (Node::start(), Http::start(), Http::start());
    let [header, body, secret] =
        ["{{message}}", r#"{"text": "{{ message }}", "fields": {{ json fields }} }"#, "1/hunter2"]
            .map(base64);
    let url = hook.url.clone() + "/{{ secrets.key }}?a={{ message }}&b={{ url-encode fields.job-id }}";
    node.create("webhook", "w", &format!("url {url}|method put|header name=X-Text,value={header}|body {body}|secret name=key,value={secret}")).await;
    node.create("gotify", "g", &format!("server {}/|token hunter2", gotify.url)).await;
    node.create("matcher", "m", "target w,g").await;
    node.send(AWKWARD, &[]).await;
    until("both requests", || hook.requests().len() + gotify.requests().len() == 2).await;

    let request = hook.requests().remove(0);
    let query = request.path.strip_prefix("/1/hunter2?a=").unwrap().split('&').next().unwrap();
    assert_eq!(percent_encoding::percent_decode_str(query).decode_utf8_lossy(), AWKWARD);
    assert!(request.method == "PUT" && request.headers["x-text"].ends_with("other@example.org . end"));
    assert_eq!(
        request.body.parse::<Value>().unwrap(),
        json!({"text": AWKWARD, "fields": {"hostname": "n1"}})
    );
    let request = gotify.requests().remove(0);
    assert_eq!(
        [&request.path, &request.headers["x-gotify-key"], &request.headers["content-type"]],
        ["/message", "hunter2", "application/json"]
    );
    assert_eq!(
        request.body.parse::<Value>().unwrap(),
        json!({"title": AWKWARD.replace('\n', " "), "message": AWKWARD, "priority": 5})
    );

    hook.set_status(400);
    node.send("rejected", &[]).await;
    node.finding("400 Bad Request", true).await;
    let list =
        node.notifier.list_notification_entries(Request::new(Default::default())).await.unwrap().into_inner();
    let shown = format!("{list:?} {} {:?}", node.test("w").await, node.notifier.findings().await);
    assert!(shown.contains("name=key") && !shown.contains("hunter2") && !shown.contains(&secret), "{shown}");
    hook.set_status(200);
    assert_eq!((node.test("w").await, node.notifier.findings().await), (String::new(), vec![]));

    node.update("gotify", "g", "token new", &list.digest).await.unwrap();
    assert_eq!(
        node.update("gotify", "g", "token newer", &list.digest).await.unwrap_err().code(),
        Code::Aborted
    );
}

#[tokio::test]
async fn a_dead_target_delays_no_other_and_catches_up_after_a_restart_without_configd() {
    let (mut node, good, down) = (Node::start(), Http::start(), Http::start());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let paths = |server: &Http| server.requests().into_iter().map(|it| it.path).collect::<String>();
    down.set_status(503);
    for (name, url) in
        [("a", &format!("http://{}", silent.local_addr().unwrap())), ("down", &down.url), ("good", &good.url)]
    {
        node.create("webhook", name, &format!("url {url}/{{{{title}}}}")).await;
    }
    node.create("matcher", "m", "target a,down,good").await;
    node.store.set_quorate(false);
    node.store.clear();
    node.send("1", &[]).await;
    node.send("2", &[]).await;
    until("the working target", || paths(&good) == "/1/2").await;
    node.finding("'down' (2 queued): the server responded with 503", true).await;

    node.configd.cancel();
    node.task.abort();
    assert!((&mut node.task).await.is_err());
    (node.notifier, node.task) = launch(Root::new(node.directory.path()));
    node.send("2", &[]).await;
    node.send("3", &[]).await;
    down.set_status(200);
    until("each message once, in order", || paths(&down) == "/1/2/3" && paths(&good) == "/1/2/3").await;
    node.finding("'down'", false).await;
}

#[tokio::test]
async fn a_jobs_mailto_reaches_its_valid_recipients_through_sendmail() {
    let node = Node::start();
    assert!(node.test("mail-to-root").await.contains("no recipient has an address"));
    node.store.put("user.cfg", "user:root@pam:1:0:::admin@example.org:::\n");
    assert!(node.test("mail-to-root").await.contains("install Postfix or Exim"));
    assert!(node.notifier.reload().await);
    let output = install_sendmail(node.directory.path());
    node.send("done", &["root@pam", "backup", "-X"]).await;
    until("the mail", || fs::read_to_string(&output).is_ok_and(|text| text.ends_with("\n\ndone\n"))).await;
    let text = fs::read_to_string(output).unwrap();
    assert!(text.starts_with("-i -f root -- admin@example.org backup\nFrom: Quorate <root>\n"), "{text}");
    node.finding("invalid mailto '-X'", true).await;

    fs::write(node.directory.path().join("usr/sbin/sendmail"), "#!/bin/sh\necho spool full >&2; exit 75\n")
        .unwrap();
    assert!(node.test("mail-to-root").await.ends_with("sendmail failed: spool full"));
}

#[tokio::test]
async fn a_webhook_without_a_body_sends_the_notification_unless_its_url_does() {
    let (node, hook) = (Node::start(), Http::start());
    let plain = format!("|header name=Content-Type,value={}", base64("text/plain"));
    for (name, rest) in
        [("a", "/message"), ("b", &plain), ("c", "/{{ url-encode title }}"), ("d", "|method get")]
    {
        node.create("webhook", name, &format!("url {}{rest}", hook.url)).await;
        assert_eq!(node.test(name).await, "");
    }
    let [json, text, in_url, get] = &hook.requests()[..] else { panic!("{:?}", hook.requests()) };
    let body = json.body.parse::<Value>().unwrap();
    assert_eq!(
        [&body["title"], &body["severity"], &body["fields"]["type"]],
        ["Test notification from n1", "info", "test"]
    );
    assert!(body["text"].as_str().unwrap().contains("from n1\nNode 'n1'"), "{body}");
    assert_eq!(json.headers["content-type"], "application/json");
    assert!(text.body.starts_with("Test notification from n1\nNode 'n1'"), "{text:?}");
    assert_eq!([&in_url.body, &get.body], ["", ""]);
}
