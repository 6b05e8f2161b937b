//! The options of targets and matchers. Each is named like its key in `notifications.cfg`; clusterd validates them.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, IsTerminal as _, Read as _},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_proto::cluster::v1::NotificationValues;

use crate::{error::Error, password};

/// The longest file with a secret, in bytes.
const SECRET_MAX: usize = 4 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A description
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
    /// 1: do not use it
    #[arg(long, value_parser = ["0", "1"], num_args = 0..=1, default_missing_value = "1")]
    disable: Option<String>,
    /// smtp: tls, starttls or insecure; matcher: whether all or any of its rules must match
    #[arg(long)]
    mode: Option<String>,
    /// sendmail, smtp: a recipient; may be repeated
    #[arg(long, value_name = "ADDRESS")]
    mailto: Vec<String>,
    /// sendmail, smtp: a user whose address is a recipient; may be repeated
    #[arg(long, value_name = "USER")]
    mailto_user: Vec<String>,
    /// sendmail, smtp: the sender's address
    #[arg(long, value_name = "ADDRESS")]
    from_address: Option<String>,
    /// sendmail, smtp: the sender's name
    #[arg(long, value_name = "NAME")]
    author: Option<String>,
    /// smtp: a host; gotify: a URL
    #[arg(long)]
    server: Option<String>,
    /// smtp: the port [default: that of the mode]
    #[arg(long)]
    port: Option<String>,
    /// smtp: the login
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// smtp: a file with the password; - prompts, or reads a line of standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
    /// gotify: a file with the token, or -
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// webhook: the URL, as a template
    #[arg(long)]
    url: Option<String>,
    /// webhook: post, put or get
    #[arg(long)]
    method: Option<String>,
    /// webhook: a header; may be repeated
    #[arg(long, value_name = "NAME=TEMPLATE", value_parser = pair)]
    header: Vec<(String, String)>,
    /// webhook: the body; by default the notification as JSON
    #[arg(long, value_name = "TEMPLATE")]
    body: Option<String>,
    /// webhook: a file with the value of {{ secrets.NAME }}, or -; may be repeated
    #[arg(long, value_name = "NAME=FILE", value_parser = pair)]
    secret_file: Vec<(String, String)>,
    /// matcher: a target of the matching notifications; may be repeated
    #[arg(long, value_name = "NAME")]
    target: Vec<String>,
    /// matcher: exact:FIELD=VALUE,... or regex:FIELD=PATTERN; may be repeated
    #[arg(long, value_name = "RULE")]
    match_field: Vec<String>,
    /// matcher: some of info, notice, warning and error, separated by commas
    #[arg(long, value_name = "LIST")]
    match_severity: Vec<String>,
    /// matcher: a time span, such as 'mon..fri 8-17'; may be repeated
    #[arg(long, value_name = "SPAN")]
    match_calendar: Vec<String>,
    /// matcher: 1 inverts the result
    #[arg(long, value_parser = ["0", "1"], num_args = 0..=1, default_missing_value = "1")]
    invert_match: Option<String>,
}

impl Options {
    /// The given settings, and those in `delete` without values. Reads the secrets.
    pub(super) fn settings(self, delete: Vec<String>) -> Result<HashMap<String, NotificationValues>, Error> {
        let encode = |name: &str, value: &str| format!("name={name},value={}", STANDARD.encode(value));
        let secrets =
            self.secret_file.iter().map(|(name, path)| secret(name, path).map(|value| encode(name, &value)));
        let lists = [
            ("mailto", self.mailto),
            ("mailto-user", self.mailto_user),
            ("header", self.header.iter().map(|(name, value)| encode(name, value)).collect()),
            ("secret", secrets.collect::<Result<_, _>>()?),
            ("target", self.target),
            ("match-field", self.match_field),
            ("match-severity", self.match_severity),
            ("match-calendar", self.match_calendar),
        ];
        let single = [
            ("comment", self.comment),
            ("disable", self.disable),
            ("mode", self.mode),
            ("from-address", self.from_address),
            ("author", self.author),
            ("server", self.server),
            ("port", self.port),
            ("username", self.username),
            ("password", self.password_file.map(|path| secret("password", &path)).transpose()?),
            ("token", self.token_file.map(|path| secret("token", &path)).transpose()?),
            ("url", self.url),
            ("method", self.method),
            ("body", self.body.map(|body| STANDARD.encode(body))),
            ("invert-match", self.invert_match),
        ];
        let all = lists.into_iter().chain(single.map(|(key, value)| (key, Vec::from_iter(value))));
        let mut settings: HashMap<_, _> =
            delete.into_iter().map(|key| (key, NotificationValues::default())).collect();
        for (key, values) in all.filter(|(_, values)| !values.is_empty()) {
            if settings.insert(key.to_owned(), NotificationValues { values }).is_some() {
                return Err(Error::invalid(format!(
                    "delete: cannot set and delete '{key}' at the same time"
                )));
            }
        }
        Ok(settings)
    }
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty() && !name.contains(','));
    parts.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("expected a name, '=' and a value")
}

/// An error does not name the path, because `--password SECRET` is an abbreviation that passes the secret as one.
fn secret(name: &str, path: &str) -> Result<String, Error> {
    if path == "-" && io::stdin().is_terminal() {
        let unreadable = |source| Error::ReadInput { path: "the terminal".into(), source };
        let typed = rpassword::prompt_password(format!("Enter {name}: ")).map_err(unreadable)?;
        return if typed.is_empty() {
            Err(Error::invalid(format!("{name}: it is empty")))
        } else {
            Ok(typed)
        };
    }
    if path == "-" {
        return password::read_new();
    }
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(SECRET_MAX as u64 + 1).read_to_string(&mut text));
    let value = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    let fault = match read {
        Ok(length) if length <= SECRET_MAX && !value.is_empty() => return Ok(value.to_owned()),
        Ok(_) => format!("it is empty or longer than {SECRET_MAX} bytes"),
        Err(error) => error.to_string(),
    };
    Err(Error::invalid(format!(
        "{name}: cannot read its file: {fault}; name a file, or - for standard input"
    )))
}
