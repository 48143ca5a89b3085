//! The public surface of this build: one line of text for each name that external programs may depend on.
//!
//! ```text
//! cli secret set --cas
//! proto cinnabar.v1.Found uint64 version=2
//! rpc cinnabar.v1.Lookup/Get(GetRequest) returns Found
//! rest get /accounts/{account_id}/secrets_store/stores query:page
//! ```
//!
//! The lines come from the grammar of `clap`, the descriptors of `wire` and `docs/openapi.json`. No process is started.

use std::collections::BTreeSet;

use clap::{Command, CommandFactory};
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    field_descriptor_proto::Type,
};
use serde_json::Value;

const OPENAPI: &str = include_str!("../../../../docs/openapi.json");
/// The HTTP methods among the keys of an OpenAPI path item.
const METHODS: [&str; 5] = ["get", "put", "post", "patch", "delete"];
/// How many levels of nested properties are listed. The limit is needed because schemas may be recursive.
const SCHEMA_DEPTH_MAX: usize = 5;

/// Lists everything that this build offers.
pub(super) fn list_surface() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut grammar = cli_core::Cli::command();
    // Building gives every command the global options, `--help` and `--version`.
    grammar.build();

    list_commands(&grammar, "", &mut lines);
    list_protocol(&mut lines);
    list_routes(&mut lines);
    lines
}

/// Whether `changes` names what a line that is missing from `offered` stands for. A REST line is never excused.
pub(super) fn is_announced(line: &str, offered: &BTreeSet<String>, changes: &str) -> bool {
    let is_named = |name: &str| changes.contains(&format!("`{name}`"));
    let words: Vec<&str> = line.split_whitespace().collect();

    match words[..] {
        // The entry of a command covers its options and subcommands.
        ["cli", ..] => (2..=words.len())
            .any(|end| !offered.contains(&words[..end].join(" ")) && is_named(&words[1..end].join(" "))),
        ["rpc", method, ..] => {
            let path = short_name(method.split('(').next().unwrap());
            is_named(&path.replace('/', "."))
        }
        // A message goes with the last call or field that has it.
        ["proto", message, .., field] => {
            let has_message = offered.iter().any(|line| line.starts_with(&format!("proto {message} ")));
            let field = field.split('=').next().unwrap();
            !has_message || is_named(&format!("{}.{field}", short_name(message))) || is_named(field)
        }
        _ => false,
    }
}

/// Lists a command's options and subcommands. Hidden options and aliases are included.
fn list_commands(command: &Command, name: &str, lines: &mut BTreeSet<String>) {
    lines.insert(format!("cli {name}"));
    for argument in command.get_arguments() {
        let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
        lines.extend(longs.map(|long| format!("cli {name} --{long}")));
        let shorts = argument.get_short().into_iter().chain(argument.get_all_short_aliases().into_iter().flatten());
        lines.extend(shorts.map(|short| format!("cli {name} -{short}")));
    }

    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for word in std::iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            list_commands(subcommand, format!("{name} {word}").trim_start(), lines);
        }
    }
}

fn list_protocol(lines: &mut BTreeSet<String>) {
    let schema = FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap();
    for file in &schema.file {
        let package = file.package();
        for message in &file.message_type {
            list_message(message, package, lines);
        }
        for kind in &file.enum_type {
            list_enum(kind, package, lines);
        }
        for service in &file.service {
            for method in &service.method {
                lines.insert(format!("rpc {package}.{}/{}", service.name(), describe_method(method)));
            }
        }
    }
}

fn list_message(message: &DescriptorProto, scope: &str, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    for field in &message.field {
        lines.insert(format!("proto {name} {} {}={}", describe_type(field, message), field.name(), field.number()));
    }

    for nested in message.nested_type.iter().filter(|nested| !is_map_entry(nested)) {
        list_message(nested, &name, lines);
    }
    for kind in &message.enum_type {
        list_enum(kind, &name, lines);
    }
}

fn list_enum(kind: &EnumDescriptorProto, scope: &str, lines: &mut BTreeSet<String>) {
    lines.extend(
        kind.value.iter().map(|value| format!("proto {scope}.{}  {}={}", kind.name(), value.name(), value.number())),
    );
}

fn describe_method(method: &MethodDescriptorProto) -> String {
    let describe =
        |streams: bool, message: &str| format!("{}{}", if streams { "stream " } else { "" }, short_name(message));
    let input = describe(method.client_streaming(), method.input_type());
    let output = describe(method.server_streaming(), method.output_type());
    format!("{}({input}) returns {output}", method.name())
}

/// The type of a field as the proto file writes it. For a map, such as `map<string, string>`, only the last word
/// counts: `string>`.
fn describe_type(field: &FieldDescriptorProto, message: &DescriptorProto) -> String {
    let entry = message
        .nested_type
        .iter()
        .find(|nested| is_map_entry(nested) && short_name(field.type_name()) == nested.name());
    match entry {
        Some(entry) => format!("{}>", describe_type(&entry.field[1], entry)),
        None if matches!(field.r#type(), Type::Message | Type::Enum) => short_name(field.type_name()).to_owned(),
        None => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    }
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| options.map_entry())
}

fn short_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

fn list_routes(lines: &mut BTreeSet<String>) {
    let api: Value = serde_json::from_str(OPENAPI).unwrap();
    for (path, item) in entries(&api["paths"]) {
        for (method, operation) in entries(item).filter(|(method, _)| METHODS.contains(&method.as_str())) {
            let route = format!("rest {method} {path}");
            for parameter in elements(&operation["parameters"]) {
                lines.insert(format!(
                    "{route} {}:{}",
                    parameter["in"].as_str().unwrap(),
                    parameter["name"].as_str().unwrap()
                ));
            }

            let successes = entries(&operation["responses"]).filter(|(status, _)| status.starts_with('2'));
            let bodies =
                successes.map(|(_, response)| ("gives", response)).chain([("takes", &operation["requestBody"])]);
            for (word, body) in bodies {
                for (_, content) in entries(&body["content"]) {
                    lines.extend(
                        list_fields(&content["schema"], &api, 0).iter().map(|field| format!("{route} {word} {field}")),
                    );
                }
            }

            lines.insert(route);
        }
    }
}

/// Lists the properties of a schema by their paths, such as `errors.code`, through references, lists and alternatives.
fn list_fields(schema: &Value, api: &Value, depth: usize) -> BTreeSet<String> {
    let schema = match schema["$ref"].as_str() {
        Some(reference) => &api["components"]["schemas"][reference.rsplit('/').next().unwrap_or_default()],
        None => schema,
    };
    let mut fields = BTreeSet::new();
    if depth > SCHEMA_DEPTH_MAX {
        return fields;
    }

    let alternatives = ["allOf", "oneOf", "anyOf"].into_iter().flat_map(|kind| elements(&schema[kind]));
    for part in alternatives.chain([&schema["items"]]) {
        fields.extend(list_fields(part, api, depth + 1));
    }

    for (name, property) in entries(&schema["properties"]) {
        fields.extend(list_fields(property, api, depth + 1).iter().map(|deeper| format!("{name}.{deeper}")));
        fields.insert(name.clone());
    }
    fields
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
