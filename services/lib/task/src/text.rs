//! What may go into a task's log or exit status: one bounded line without control characters or URL credentials.

/// Longest line, in characters.
const LINE_MAX: usize = 4000;

/// The text as one line that is safe to store and print.
#[must_use]
pub fn line(text: &str) -> String {
    let text: String = text.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text.split(' ').map(redact).collect::<Vec<_>>().join(" ").chars().take(LINE_MAX).collect()
}

/// Removes the user information and the query from a URL, since either may be a secret.
fn redact(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let rest = rest.rsplit_once('@').filter(|(user, _)| !user.contains('?')).map_or(rest, |(_, rest)| rest);
    match rest.split_once('?') {
        Some((path, _)) => format!("{scheme}://{path}?..."),
        None => format!("{scheme}://{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_no_secrets_and_no_control_characters() {
        assert_eq!(line("get https://a:pw@host/x.iso?sig=s failed\n"), "get https://host/x.iso?... failed");
        assert_eq!(line("a\nTASK OK\u{1b}[2J by alice@pve?"), "a TASK OK [2J by alice@pve?");
        assert_eq!(line(&"x".repeat(9000)).len(), LINE_MAX);
    }
}
