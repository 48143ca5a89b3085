//! Generates the table of control node services, so that servers, clients and tests need no list of their own.

use std::{collections::BTreeSet, fmt::Write as _};

use prost_types::{FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};

use crate::CARRIERS;

/// The one service that the generated table omits, because edges serve it and it has no control plane operations.
pub(crate) const LOOKUP: &str = "Lookup";

/// The client methods whose names do not follow from their request type, as (derived name, actual name). They are
/// public API, so they cannot be renamed.
const CLIENT_NAMES: [(&str, &str); 3] =
    [("exposure", "node_exposure"), ("show_status", "status"), ("wait_live", "wait_live_once")];

/// Returns the Rust code of the macro `with_services`, and the implementations of `Rpc`, `Payload` and `Change`.
pub(crate) fn generate(descriptors: &FileDescriptorSet) -> Result<String, std::fmt::Error> {
    let files: Vec<_> = descriptors.file.iter().filter(|file| file.package() == "cinnabar.v1").collect();
    let messages = files.iter().flat_map(|file| &file.message_type);
    let with_id: Vec<_> =
        messages.filter(|message| message.field.iter().any(|field| field.name() == "request_id")).collect();

    let mut table = String::new();
    let mut impls = String::new();
    let mut payloads = BTreeSet::new();
    for file in files {
        for (service_index, service) in file.service.iter().enumerate().filter(|(_, service)| service.name() != LOOKUP)
        {
            let name = service.name();
            let module = snake_case(service.name());
            let mut unary = String::new();
            let mut streams = String::new();
            for (method_index, method) in service.method.iter().enumerate() {
                let request = short_name(method.input_type());
                let reply = short_name(method.output_type());
                let operation = format!("{module}.{}", snake_case(method.name()));
                writeln!(impls, "rpc!({name} {} {operation:?} ({request}) -> {reply});", method.name())?;
                payloads.extend([request, reply]);

                let row = describe_method(method);
                if method.server_streaming() {
                    writeln!(streams, "{}Stream = {row};", method.name())?;
                    continue;
                }

                let has_id = with_id.iter().any(|message| message.name() == request);
                if has_id {
                    writeln!(
                        impls,
                        "impl Change for v1::{request} {{ fn request_id(&mut self) -> &mut String {{ &mut \
                         self.request_id }} }}"
                    )?;
                }

                let shows_token = CARRIERS.contains(&method.output_type().trim_start_matches('.'));
                let has_dry_run = with_id.iter().any(|message| {
                    message.name() == request && message.field.iter().any(|field| field.name() == "dry_run")
                });
                let retry = match (has_id, shows_token) {
                    (false, _) => "repeatable",
                    (true, false) if has_dry_run => "change_or_plan",
                    (true, false) => "change",
                    (true, true) => "once",
                };
                let comment = find_comment(file, service_index, method_index);
                writeln!(unary, "{comment:?} {retry} {} = {row};", name_client_method(request))?;
            }

            writeln!(
                table,
                "{name} {module} {module}_server {module}_client::{name}Client {{ {unary} }} streams {{ {streams} }}"
            )?;
        }
    }

    for message in payloads {
        writeln!(impls, "payload!(v1::{message});")?;
    }

    let header = include_str!("services.md");
    Ok(format!(
        "#[doc = {header:?}]\n#[macro_export]\nmacro_rules! with_services {{ ($then:ident) => {{ $then! {{\n\
         {table}}} }}; }}\n{impls}"
    ))
}

fn describe_method(method: &MethodDescriptorProto) -> String {
    let name = method.name();
    let function = snake_case(method.name());
    format!(
        "{name} {function} {}({}) -> {}",
        function.to_uppercase(),
        short_name(method.input_type()),
        short_name(method.output_type())
    )
}

fn name_client_method(request: &str) -> String {
    let name = snake_case(request.trim_end_matches("Request"));
    CLIENT_NAMES.iter().find(|(derived, _)| *derived == name).map_or(name, |(_, other)| (*other).to_owned())
}

fn find_comment(file: &FileDescriptorProto, service: usize, method: usize) -> &str {
    // In the descriptors, field 6 of a file holds its services, and field 2 of a service its methods.
    let path = [6, service as i32, 2, method as i32];
    let mut locations = file.source_code_info.iter().flat_map(|info| &info.location);
    locations.find(|location| location.path == path).map_or("", |location| location.leading_comments())
}

fn short_name(full: &str) -> &str {
    full.rsplit('.').next().unwrap_or(full)
}

pub(crate) fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
