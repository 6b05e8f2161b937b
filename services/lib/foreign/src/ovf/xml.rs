//! Parsing a descriptor within limits, and finding its parts.
//!
//! Names are compared without their namespaces, which differ between versions and vendors.

use std::borrow::Cow;

use roxmltree::{Document, Node, ParsingOptions};

use super::{PackageError, TEXT_BYTES_MAX};

/// The most elements, texts and comments.
const NODES_MAX: u32 = 100_000;
/// The most attributes of one element.
const ATTRIBUTES_MAX: u32 = 64;
/// The most namespace bindings. An element that declares one repeats those that it inherits.
const NAMESPACES_MAX: u32 = 20_000;
/// The deepest nesting. Real descriptors have fewer than 10 levels.
const DEPTH_MAX: usize = 32;

/// The text of a descriptor or a manifest: UTF-8 or, after a byte order mark, UTF-16.
pub(super) fn decode<'a>(bytes: &'a [u8], what: &str) -> Result<Cow<'a, str>, PackageError> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(PackageError(format!("the {what} is larger than {} MiB", TEXT_BYTES_MAX >> 20)));
    }
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text),
        _ => Err(PackageError(format!("the {what} is not UTF-8 text; save it in that encoding"))),
    }
}

/// Parses a document without a DTD, and so without entities that could name a file or multiply its size.
pub(super) fn parse(text: &str) -> Result<Document<'_>, PackageError> {
    let options = ParsingOptions {
        allow_dtd: false,
        nodes_limit: NODES_MAX,
        attributes_limit: ATTRIBUTES_MAX,
        namespaces_limit: NAMESPACES_MAX,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text.trim_start(), options).map_err(|error| {
        // The message can quote a name of any length.
        let cause: String =
            error.to_string().chars().filter(|letter| !letter.is_control()).take(200).collect();
        PackageError(format!("the descriptor is invalid or too complex XML: {cause}"))
    })?;
    if document.descendants().any(|node| node.ancestors().nth(DEPTH_MAX).is_some()) {
        return Err(PackageError(format!("the descriptor is nested more than {DEPTH_MAX} levels deep")));
    }
    if !is(document.root_element(), "Envelope") {
        return Err(PackageError(
            "it is not an OVF descriptor: expected the root element Envelope".to_owned(),
        ));
    }
    Ok(document)
}

/// Whether this is an element of that name. OVF 0.9 writes `<Section xsi:type="ovf:NAME_Type">` instead.
pub(super) fn is(node: Node<'_, '_>, name: &str) -> bool {
    match node.tag_name().name() {
        "Section" | "Content" => {
            attribute(node, "type").and_then(|kind| kind.rsplit(':').next()?.strip_suffix("_Type"))
                == Some(name)
        }
        tag => tag == name,
    }
}

/// The elements of this name at any depth.
pub(super) fn all<'a, 'input>(
    parent: Node<'a, 'input>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'input>> {
    parent.descendants().filter(move |node| is(*node, name))
}

/// The first of [`all`].
pub(super) fn first<'a, 'input>(parent: Node<'a, 'input>, name: &'static str) -> Option<Node<'a, 'input>> {
    all(parent, name).next()
}

/// The value of an attribute, unless it is blank.
pub(super) fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let value = node.attributes().find(|attribute| attribute.name() == name)?.value().trim();
    (!value.is_empty()).then_some(value)
}

/// The text of a child element, unless it is blank. Case is ignored: OVF 0.9 has `InstanceId` for `InstanceID`.
pub(super) fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = parent.children().find(|child| child.tag_name().name().eq_ignore_ascii_case(name))?;
    child
        .children()
        .filter(Node::is_text)
        .filter_map(|text| text.text())
        .map(str::trim)
        .find(|text| !text.is_empty())
}

/// Whether a boolean is true.
pub(super) fn is_true(value: &str) -> bool {
    value == "1" || value.eq_ignore_ascii_case("true")
}
