//! Collects the RPCs and request fields whose comment says `Requires Cinnabar X.Y.` See `src/requirement.rs`.

use std::{collections::BTreeMap, error::Error, fmt::Write as _};

use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

use crate::services::{LOOKUP, snake_case};

const MARK: &str = "Requires Cinnabar ";

// The field numbers in the descriptors, by which a file's comments are found.
const FILE_MESSAGES: i32 = 4;
const FILE_SERVICES: i32 = 6;
const MESSAGE_FIELDS: i32 = 2;
const MESSAGE_NESTED: i32 = 3;
const SERVICE_METHODS: i32 = 2;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// A major and a minor version.
type Release = (u32, u32);

/// The fields of each message, by its full name.
type Messages = BTreeMap<String, Vec<Field>>;

struct Field {
    name: String,
    number: i32,
    type_name: String,
    release: Option<Release>,
}

/// A marked field with the fields that lead to it from a request, or without any fields, a marked RPC.
struct Mark<'a> {
    fields: Vec<&'a Field>,
    release: Release,
}

/// Returns the Rust code of `REQUIREMENTS` and `THIS_RELEASE`.
pub(crate) fn generate(descriptors: &FileDescriptorSet) -> Result<String> {
    let files: Vec<_> = descriptors.file.iter().filter(|file| file.package() == "cinnabar.v1").collect();
    let mut messages = Messages::new();
    for file in &files {
        for (index, message) in (0..).zip(&file.message_type) {
            index_message(file, ".cinnabar.v1", message, &[FILE_MESSAGES, index], &mut messages)?;
        }
    }

    // Between two releases, the package still has the version of the last one.
    let mut this_release = parse_release(env!("CARGO_PKG_VERSION"))?;
    let mut rows = String::new();
    for file in files {
        for (service_index, service) in (0..).zip(&file.service) {
            for (method_index, method) in (0..).zip(&service.method) {
                let release = read_mark(file, &[FILE_SERVICES, service_index, SERVICE_METHODS, method_index])?;
                let mut marks = Vec::from_iter(release.map(|release| Mark { fields: Vec::new(), release }));
                collect_marks(&messages, method.input_type(), &[], &mut marks)?;
                if service.name() == LOOKUP && !marks.is_empty() {
                    return Err(format!("Lookup.{} cannot require a release: edges check none", method.name()).into());
                }

                for mark in marks {
                    this_release = this_release.max(mark.release);
                    writeln!(rows, "{},", describe_mark(service.name(), method.name(), &mark))?;
                }
            }
        }
    }

    Ok(format!(
        "/// Every marked RPC, and every marked field once for each way to reach it from a request.\n\
         pub static REQUIREMENTS: &[Requirement] = &[\n{rows}];\nconst THIS_RELEASE: Release = Release{this_release:?};"
    ))
}

fn index_message(
    file: &FileDescriptorProto,
    scope: &str,
    message: &DescriptorProto,
    location: &[i32],
    messages: &mut Messages,
) -> Result<()> {
    let name = format!("{scope}.{}", message.name());
    for (index, nested) in (0..).zip(&message.nested_type) {
        index_message(file, &name, nested, &[location, &[MESSAGE_NESTED, index]].concat(), messages)?;
    }

    let mut fields = Vec::new();
    for (index, field) in (0..).zip(&message.field) {
        fields.push(Field {
            name: field.name().to_owned(),
            number: field.number(),
            type_name: field.type_name().to_owned(),
            release: read_mark(file, &[location, &[MESSAGE_FIELDS, index]].concat())?,
        });
    }
    messages.insert(name, fields);
    Ok(())
}

fn collect_marks<'a>(
    messages: &'a Messages,
    message: &str,
    outer: &[&'a Field],
    marks: &mut Vec<Mark<'a>>,
) -> Result<()> {
    if outer.iter().filter(|field| field.type_name == message).count() > 1 {
        return Err(format!("{message} contains itself, so the ways to reach its fields cannot be listed").into());
    }

    for field in messages.get(message).into_iter().flatten() {
        let fields = [outer, &[field]].concat();
        collect_marks(messages, &field.type_name, &fields, marks)?;
        marks.extend(field.release.map(|release| Mark { fields, release }));
    }
    Ok(())
}

fn read_mark(file: &FileDescriptorProto, path: &[i32]) -> Result<Option<Release>> {
    let mut locations = file.source_code_info.iter().flat_map(|info| &info.location);
    let Some(location) = locations.find(|location| location.path == path) else { return Ok(None) };

    // The sentence may be wrapped.
    let words: Vec<_> = location.leading_comments().split_whitespace().collect();
    words.join(" ").split_once(MARK).map(|(_, rest)| parse_release(rest)).transpose()
}

fn parse_release(text: &str) -> Result<Release> {
    let mut numbers = text.split('.').map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => Ok((major, minor)),
        _ => Err(format!("expected `{MARK}X.Y.`, but found `{MARK}{text}`").into()),
    }
}

fn describe_mark(service: &str, method: &str, mark: &Mark<'_>) -> String {
    let (major, minor) = mark.release;
    let operation = format!("{}.{}", snake_case(service), snake_case(method));
    let path = format!("/cinnabar.v1.{service}/{method}@{major}.{minor}");
    let numbers: Vec<_> = mark.fields.iter().map(|field| field.number).collect();
    let names: Vec<_> = mark.fields.iter().map(|field| field.name.as_str()).collect();
    format!(
        "Requirement {{ operation: {operation:?}, path: {path:?}, numbers: &{numbers:?}, field: {:?}, release: \
         Release({major}, {minor}) }}",
        names.join(".")
    )
}
