//! The Handlebars templates of a webhook. A variable is escaped for the place where it appears.
//!
//! The library's errors can quote values, so they are not passed on.

use std::collections::BTreeMap;

use handlebars::{
    Context, Handlebars, Helper, HelperDef, HelperResult, JsonRender as _, Output, Path, RenderContext,
    RenderErrorReason, Template,
    template::{Parameter, TemplateElement},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_formats::settings::excerpt;
use serde_json::{Value, json};

use crate::{notification::Notification, schema::invalid};

pub(crate) type Secrets = BTreeMap<String, String>;

const VARIABLES: [&str; 6] = ["title", "message", "severity", "timestamp", "fields", "secrets"];
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const OUTPUT_MAX: usize = 256 << 10;
/// A block counts 1. Loops and subexpressions multiply the work, and count 3.
const DEPTH_MAX: usize = 8;
/// Bounds the recursion of the parser.
const BRACKETS_MAX: [(char, usize); 3] = [('(', 32), ('[', 64), ('{', 512)];

#[derive(Clone, Copy)]
pub(crate) enum Escape {
    None,
    Json,
    Form,
    /// Like `Form`, but a secret can be any part of the URL.
    Url,
}

fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

fn json_escape(text: &str) -> String {
    let quoted = json!(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

/// A helper whose output is not escaped again.
struct Encoder(fn(&Value) -> String);

impl HelperDef for Encoder {
    fn call<'reg: 'rc, 'rc>(
        &self,
        helper: &Helper<'rc>,
        _: &'reg Handlebars<'reg>,
        _: &'rc Context,
        _: &mut RenderContext<'reg, 'rc>,
        out: &mut dyn Output,
    ) -> HelperResult {
        let argument = helper.param(0).ok_or(RenderErrorReason::ParamNotFoundForIndex("encoder", 0))?;
        Ok(out.write(&(self.0)(argument.value()))?)
    }
}

pub(crate) fn render(
    text: &str,
    escape: Escape,
    notification: &Notification,
    secrets: &Secrets,
) -> Result<String, String> {
    if let Some((bracket, limit)) =
        BRACKETS_MAX.into_iter().find(|(it, limit)| text.matches(*it).count() > *limit)
    {
        return Err(format!("a template can have at most {limit} '{bracket}'"));
    }
    let template = Template::compile(text).map_err(|error| {
        let (line, column) = error.pos().unwrap_or((1, 1));
        format!("Handlebars syntax error at line {line}, column {column}")
    })?;
    template.elements.iter().try_for_each(|element| check(element, 0, secrets))?;
    let mut registry = Handlebars::new();
    registry.register_template("", template);
    registry.register_helper("url-encode", Box::new(Encoder(|value| url_encode(&value.render()))));
    registry.register_helper("escape", Box::new(Encoder(|value| json_escape(&value.render()))));
    registry.register_helper("json", Box::new(Encoder(Value::to_string)));
    let verbatim = secrets.clone();
    registry.register_escape_fn(move |text| match escape {
        Escape::None => text.to_owned(),
        Escape::Json => json_escape(text),
        Escape::Url if verbatim.values().any(|secret| secret == text) => text.to_owned(),
        Escape::Url | Escape::Form => url_encode(text),
    });
    let mut data = json!(notification);
    data["secrets"] = json!(secrets);
    let mut buffer = vec![0; OUTPUT_MAX];
    let mut free = &mut buffer[..];
    registry.render_to_write("", &data, &mut free).map_err(|error| match error.reason() {
        RenderErrorReason::HelperNotFound(name) => invalid("helper", name, "escape, json or url-encode"),
        RenderErrorReason::IOError(_) => format!("the result exceeds {} KiB", OUTPUT_MAX >> 10),
        _ => "a helper has missing or invalid arguments".to_owned(),
    })?;
    let length = OUTPUT_MAX - free.len();
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Rejects misspelled variables, and whatever could recurse or loop for long.
fn check(element: &TemplateElement, depth: usize, secrets: &Secrets) -> Result<(), String> {
    let call = match element {
        TemplateElement::RawString(_) | TemplateElement::Comment(_) => return Ok(()),
        _ if depth > DEPTH_MAX => return Err("the template is nested too deeply".to_owned()),
        TemplateElement::Expression(call)
        | TemplateElement::HtmlExpression(call)
        | TemplateElement::HelperBlock(call)
            if !matches!(call.name, Parameter::Subexpression(_)) =>
        {
            call
        }
        _ => return Err("partials, decorators and computed helper names are not supported".to_owned()),
    };
    for parameter in call.params.iter().chain(call.hash.values()).chain([&call.name]) {
        match parameter {
            Parameter::Subexpression(inner) => check(&inner.element, depth + 3, secrets)?,
            Parameter::Path(Path::Relative((_, path))) => {
                let (root, name) = path.split_once('.').unwrap_or((path.as_str(), ""));
                if root == "secrets"
                    && !name.is_empty()
                    && !secrets.contains_key(name.trim_matches(['[', ']']))
                {
                    return Err(format!("the secret '{}' is not defined", excerpt(name)));
                }
                // A block can have variables of its own.
                if depth == 0 && root != "this" && !VARIABLES.contains(&root) {
                    return Err(invalid("variable", path, &VARIABLES.join(", ")));
                }
            }
            _ => {}
        }
    }
    let depth = depth + if call.name.as_name() == Some("each") { 3 } else { 1 };
    let mut children = call.template.iter().chain(&call.inverse).flat_map(|block| &block.elements);
    children.try_for_each(|child| check(child, depth, secrets))
}
