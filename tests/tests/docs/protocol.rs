//! Generates the gRPC reference from the comments in `proto/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use prost::Message as _;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    field_descriptor_proto::Label,
};

/// The page shows these calls in full, so each of their fields must have a comment.
const MAIN_CALLS: [&str; 10] = [
    "Secrets.Write",
    "Secrets.Show",
    "Secrets.List",
    "Secrets.Watch",
    "Secrets.MovePointer",
    "Receipts.WaitLive",
    "Consumers.CreateToken",
    "Lookup.Get",
    "Lookup.WatchAll",
    "Lookup.ReportUse",
];

const INTRODUCTION: &str = "\
# gRPC calls

This page is generated from `proto/cinnabar/v1/`. Edges serve `Lookup`, and control nodes serve the other services.
The [guide](../guides/grpc.md) shows how to write and read.
Times are in milliseconds since 1970.

## The ten main calls
";

// A comment's location is a path of field numbers in `descriptor.proto`.
const MESSAGES: i32 = 4;
const ENUMS: i32 = 5;
const SERVICES: i32 = 6;
/// The fields of a message, the values of an enum, or the methods of a service.
const MEMBERS: i32 = 2;

fn find_comment(file: &FileDescriptorProto, path: &[i32]) -> String {
    let locations = &file.source_code_info.as_ref().unwrap().location;
    let location = locations.iter().find(|location| location.path == path).unwrap();
    let words = location.leading_comments().split_whitespace().chain(location.trailing_comments().split_whitespace());
    let comment = words.collect::<Vec<_>>().join(" ").replace('|', "\\|");

    // The manual describes the highest level, so only the files keep what concerns lower ones.
    let sentences = comment.split_inclusive(". ").filter(|sentence| !sentence.contains("feature level"));
    sentences.collect::<String>().trim_end().to_owned()
}

fn shorten(type_name: &str) -> &str {
    type_name.trim_start_matches(".cinnabar.v1.")
}

fn link(type_name: &str) -> String {
    format!("[{}](#{})", shorten(type_name), shorten(type_name).to_lowercase())
}

/// A message or an enum.
struct Definition {
    comment: String,
    /// The name, type or number, and comment of each member.
    rows: Vec<[String; 3]>,
    used_types: Vec<String>,
}

/// Returns the types of the key and the value if the field is a map.
fn find_map<'a>(message: &'a DescriptorProto, field: &FieldDescriptorProto) -> Option<&'a [FieldDescriptorProto]> {
    let entry = message.nested_type.iter().find(|entry| field.type_name().ends_with(&format!(".{}", entry.name())))?;
    Some(&entry.field)
}

fn describe_type(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    if let Some([key, value]) = find_map(message, field) {
        return format!("map from {} to {}", describe_type(message, key), describe_type(message, value));
    }

    let scalar = || field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase();
    let name = field.type_name.as_deref().map_or_else(scalar, link);
    match field.oneof_index {
        _ if field.label() == Label::Repeated => format!("repeated {name}"),
        _ if field.proto3_optional() => format!("optional {name}"),
        Some(index) => format!("{name}, one of `{}`", message.oneof_decl[index as usize].name()),
        None => name,
    }
}

fn list_definitions(file: &FileDescriptorProto) -> Vec<(String, Definition)> {
    let mut definitions = Vec::new();
    for (index, message) in (0..).zip(&file.message_type) {
        let rows = (0..).zip(&message.field).map(|(member, field)| {
            [
                field.name().into(),
                describe_type(message, field),
                find_comment(file, &[MESSAGES, index, MEMBERS, member]),
            ]
        });
        let used_types = message.field.iter().filter(|field| find_map(message, field).is_none());
        let used_types = used_types.filter_map(|field| field.type_name.clone()).collect();
        let comment = find_comment(file, &[MESSAGES, index]);
        definitions.push((message.name().into(), Definition { comment, rows: rows.collect(), used_types }));
    }

    for (index, choice) in (0..).zip(&file.enum_type) {
        let rows = (0..).zip(&choice.value).map(|(member, value)| {
            [value.name().into(), value.number().to_string(), find_comment(file, &[ENUMS, index, MEMBERS, member])]
        });
        let rows =
            rows.filter(|[name, _, comment]: &[String; 3]| !(name.ends_with("_UNSPECIFIED") && comment.is_empty()));
        let comment = find_comment(file, &[ENUMS, index]);
        definitions.push((choice.name().into(), Definition { comment, rows: rows.collect(), used_types: Vec::new() }));
    }
    definitions
}

struct Call<'a> {
    name: String,
    file: &'a str,
    method: &'a MethodDescriptorProto,
    comment: String,
}

fn list_calls(file: &FileDescriptorProto) -> Vec<Call<'_>> {
    let mut calls = Vec::new();
    for (index, service) in (0..).zip(&file.service) {
        for (member, method) in (0..).zip(&service.method) {
            let name = format!("{}.{}", service.name(), method.name());
            let comment = find_comment(file, &[SERVICES, index, MEMBERS, member]);
            assert!(!comment.is_empty(), "{name} needs a comment");
            calls.push(Call { name, file: file.name(), method, comment });
        }
    }
    calls
}

/// Writes a type and the types that it uses, unless they are in `shown` already.
fn write_type(page: &mut String, name: &str, definitions: &BTreeMap<String, Definition>, shown: &mut BTreeSet<String>) {
    let name = shorten(name);
    if !shown.insert(name.into()) {
        return;
    }

    let Definition { comment, rows, used_types } = &definitions[name];
    writeln!(page, "\n### {name}").unwrap();
    if !comment.is_empty() {
        writeln!(page, "{comment}").unwrap();
    }
    page.push_str(if rows.is_empty() {
        "It has no fields.\n"
    } else {
        "\n| name | type or number | meaning |\n|---|---|---|\n"
    });
    for [member, kind, comment] in rows {
        assert!(!comment.is_empty(), "{name}.{member} needs a comment");
        writeln!(page, "| `{member}` | {kind} | {comment} |").unwrap();
    }

    for used in used_types {
        write_type(page, used, definitions, shown);
    }
}

#[test]
fn grpc_reference_matches_the_protocol() {
    let mut files = FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap().file;
    files.retain(|file| file.package() == "cinnabar.v1");
    files.sort_by(|one, other| one.name.cmp(&other.name));
    let definitions = files.iter().flat_map(list_definitions).collect();
    let calls: Vec<_> = files.iter().flat_map(list_calls).collect();
    let main_calls = MAIN_CALLS.map(|name| calls.iter().find(|call| call.name == name).unwrap());

    let mut page = format!("{INTRODUCTION}\n| call | request and reply | purpose |\n|---|---|---|\n");
    for Call { name, method, comment, .. } in main_calls {
        let stream = if method.server_streaming() { "a stream of " } else { "" };
        let [request, reply] = [method.input_type(), method.output_type()].map(link);
        writeln!(page, "| `{name}` | {request}, {stream}{reply} | {comment} |").unwrap();
    }

    page.push_str("\n## Their messages\n");
    let mut shown = BTreeSet::new();
    for name in main_calls.iter().flat_map(|call| [call.method.input_type(), call.method.output_type()]) {
        write_type(&mut page, name, &definitions, &mut shown);
    }

    page.push_str("\n## All other calls\nEach file describes the messages of its calls.\n");
    for calls in calls.chunk_by(|one, other| one.file == other.file) {
        writeln!(page, "\n### `proto/{}`\n\n| call | purpose |\n|---|---|", calls[0].file).unwrap();
        for Call { name, comment, .. } in calls.iter().filter(|call| !MAIN_CALLS.contains(&&*call.name)) {
            writeln!(page, "| `{name}` | {comment} |").unwrap();
        }
    }
    super::check_generated("docs/reference/calls.md", &page);
}
