//! Everything that a request can say to a node of the previous release must be known to it, or be marked in `proto`, so
//! that the node rejects the request. See `requirement.rs` in `wire`.

use std::io::Read;

use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet, MethodDescriptorProto};
use wire::requirement::REQUIREMENTS;

/// The oldest release that can run beside this one.
const PREVIOUS_API: &[u8] = include_bytes!("../../../released/ed8a08a/api.binpb.gz");

#[test]
fn new_calls_and_request_fields_name_their_release() {
    let unmarked = list_unmarked(&wire::describe_public_api().unwrap());
    assert!(
        unmarked.is_empty(),
        "add `Requires Cinnabar X.Y.` to the comment of each RPC and field, and replace each enum value with a field: \
         {unmarked:#?}"
    );
}

#[test]
fn unmarked_field_of_a_nested_message_is_found() {
    let mut api = wire::describe_public_api().unwrap();
    let mut messages = api.file.iter_mut().flat_map(|file| &mut file.message_type);
    let deletion = messages.find(|message| message.name() == "SecretDeletion").unwrap();
    deletion.field[0].number = Some(999);

    assert_eq!(list_unmarked(&api), ["/cinnabar.v1.Secrets/Write delete name"]);
}

fn list_unmarked(current: &FileDescriptorSet) -> Vec<String> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(PREVIOUS_API).read_to_end(&mut bytes).unwrap();
    let previous = FileDescriptorSet::decode(&bytes[..]).unwrap();

    let mut unmarked = Vec::new();
    for (path, method) in list_methods(current) {
        let mut call = Comparison { current, previous: &previous, path: &path, unmarked: &mut unmarked };
        // The client calls this service by its former name.
        let sent = path.replace(".Backups/", ".Snapshots/");
        match list_methods(&previous).find(|(old_path, _)| *old_path == sent) {
            Some((_, old)) => call.compare_types(method.input_type(), old.input_type(), &[], &path),
            None => call.require_mark(&[], &path),
        }
    }
    unmarked
}

fn list_methods(api: &FileDescriptorSet) -> impl Iterator<Item = (String, &MethodDescriptorProto)> {
    let files = api.file.iter().filter(|file| file.package() == "cinnabar.v1");
    files.flat_map(|file| &file.service).flat_map(|service| {
        service.method.iter().map(|method| (format!("/cinnabar.v1.{}/{}", service.name(), method.name()), method))
    })
}

/// Compares one call's request in both releases. Only numbers count, because names are not on the wire.
struct Comparison<'a> {
    current: &'a FileDescriptorSet,
    previous: &'a FileDescriptorSet,
    path: &'a str,
    unmarked: &'a mut Vec<String>,
}

impl Comparison<'_> {
    fn compare_types(&mut self, name: &str, old_name: &str, outer: &[u32], label: &str) {
        let old_values = list_enum_values(self.previous, old_name);
        for value in list_enum_values(self.current, name).into_iter().filter(|value| !old_values.contains(value)) {
            self.unmarked.push(format!("{label} = {value}"));
        }

        let old_fields = find_message(self.previous, old_name).map_or(&[][..], |message| &message.field);
        for field in find_message(self.current, name).into_iter().flat_map(|message| &message.field) {
            let numbers = [outer, &[field.number().unsigned_abs()]].concat();
            let label = format!("{label} {}", field.name());
            match old_fields.iter().find(|old| old.number == field.number) {
                Some(old) => self.compare_types(field.type_name(), old.type_name(), &numbers, &label),
                None => self.require_mark(&numbers, &label),
            }
        }
    }

    fn require_mark(&mut self, numbers: &[u32], label: &str) {
        let call = format!("{}@", self.path);
        if !REQUIREMENTS.iter().any(|mark| mark.path.starts_with(&call) && mark.numbers == numbers) {
            self.unmarked.push(label.to_owned());
        }
    }
}

fn find_message<'a>(api: &'a FileDescriptorSet, name: &str) -> Option<&'a DescriptorProto> {
    let (scope, name) = name.rsplit_once('.')?;
    if scope == ".cinnabar.v1" {
        let files = api.file.iter().filter(|file| file.package() == "cinnabar.v1");
        return files.flat_map(|file| &file.message_type).find(|message| message.name() == name);
    }
    find_message(api, scope)?.nested_type.iter().find(|message| message.name() == name)
}

/// Returns nothing if the type is not an enum.
fn list_enum_values(api: &FileDescriptorSet, name: &str) -> Vec<i32> {
    let (scope, name) = name.rsplit_once('.').unwrap_or_default();
    let enums: Vec<_> = match find_message(api, scope) {
        Some(message) => message.enum_type.iter().collect(),
        None => api.file.iter().flat_map(|file| &file.enum_type).collect(),
    };
    enums.iter().filter(|kind| kind.name() == name).flat_map(|kind| &kind.value).map(|value| value.number()).collect()
}
