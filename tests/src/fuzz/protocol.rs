//! Fuzzes every gRPC message of both packages. Messages that refer to accounts, secrets and the like also go through
//! the `wire` parsers.
//!
//! Seeds are generated from the protobuf descriptors with every field set, so new fields are fuzzed automatically.

use std::sync::OnceLock;

use prost::Message;
use prost_types::{
    DescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use wire::{internal, parse, v1};

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new(
        "requests",
        || seeds(&[REQUESTS, OPERATION_REQUESTS]),
        |bytes| read(&[REQUESTS, OPERATION_REQUESTS], bytes),
    )
    .with_words(WORDS),
    Target::new("replies", || seeds(&[REPLIES, OPERATION_REPLIES]), |bytes| read(&[REPLIES, OPERATION_REPLIES], bytes))
        .with_words(WORDS),
    Target::new("frames", frames, frame).with_words(WORDS),
    Target::new("feed_sent", || seeds(&[FEED]), |bytes| read(&[FEED], bytes)).with_words(WORDS),
];

const WORDS: &[&str] =
    &["workers", "worker/web", "00112233445566778899aabbccddeeff", "\u{0}", "\u{202e}", "..", "A", "global"];

/// The name of a message in the descriptors, and the function that reads it.
type Kind = (&'static str, fn(&[u8]) -> Result<String, String>);

/// Checks that a message round-trips, then passes it to `then`, which processes it as a server would.
fn message<M: Message + Default + PartialEq + Clone>(
    bytes: &[u8],
    then: impl Fn(M) -> Option<String>,
) -> Result<String, String> {
    let read = M::decode(bytes).map_err(|error| error.to_string())?;
    let written = read.encode_to_vec();
    // Compare the decoded messages and not the bytes, because a map has no fixed order.
    assert!(M::decode(&written[..]).is_ok_and(|again| again == read), "round trip changed the message");
    Ok(then(read).unwrap_or_else(|| "whole".to_owned()))
}

macro_rules! messages {
    ($name:ident, $package:ident: $($kind:ident $(=> $then:expr)?,)*) => {
        const $name: &[Kind] = &[
            $((
                concat!(stringify!($package), ".", stringify!($kind)),
                |bytes| message::<$package::$kind>(bytes, messages!(@ $($then)?)),
            ),)*
        ];
    };
    (@) => { |_| None };
    (@ $then:expr) => { $then };
}

fn describe<T>(result: Result<T, parse::FieldError>) -> Option<String> {
    Some(match result {
        Ok(_) => "parsed".to_owned(),
        Err(error) => error.to_string(),
    })
}

/// Lists the messages of all operations. The lists below add lookup messages and those that have a parser.
macro_rules! public_messages {
    ($($_service:ident $_module:ident $_server:ident $_client:path {
        $(
            $_doc:literal $_retry:ident $_method:ident =
                $_rpc:ident $_function:ident $_operation:ident($request:ident) -> $reply:ident;
        )*
    } streams {
        $($_stream:ident = $_stream_rpc:ident $_start:ident $_stream_operation:ident($first:ident) -> $part:ident;)*
    })*) => {
        messages! { OPERATION_REQUESTS, v1: $($($request,)* $($first,)*)* }
        messages! { OPERATION_REPLIES, v1: $($($reply,)* $($part,)*)* }
    };
}

wire::with_services!(public_messages);

messages! {
    REQUESTS, v1:
    GetRequest => |message| describe(parse::GetTarget::try_from(message)),
    GetManyRequest => |message| describe(parse::GetManyTarget::try_from(message)),
    StreamRequest,
    StoreRef => |message| describe(parse::StoreTarget::try_from(message)),
    SecretRef => |message| describe(parse::SecretTarget::try_from(message)),
    ConsumerRef => |message| describe(parse::ConsumerTarget::try_from(message)),
    Wanted => |message| describe(parse::LookupTarget::try_from(message)),
    NewSecret => |message| describe(parse::new_secret(message)),
    WriteSecretsRequest => |message: v1::WriteSecretsRequest| {
        wire::requirement::Requirement::find("secrets.write", &message.encode_to_vec());
        let values = message.put.iter().try_for_each(|put| parse::value("value", &put.value).map(drop));
        describe(parse::request_id(&message.request_id).and(values))
    },
    ScopeList => |message: v1::ScopeList| describe(parse::scopes("scopes", &message.scopes)),
    ListSecretsRequest => |message: v1::ListSecretsRequest| {
        Some(parse::PageTarget::from(message.page).size.to_string())
    },
    CreateAccountRequest => |message: v1::CreateAccountRequest| {
        describe(parse::id::<types::AccountId>("id", &message.id))
    },
    EditStoreRequest => |message: v1::EditStoreRequest| describe(parse::scopes("scopes", &message.scopes)),
    CreateStoreRequest => |message: v1::CreateStoreRequest| {
        describe(parse::AccountTarget::parse_optional("account", message.account))
    },
    RevokeNodeRequest => |message: v1::RevokeNodeRequest| {
        describe(parse::IdOrName::<types::NodeId, types::NodeName>::parse("node", message.node))
    },
    ListBoundRequest, ReportUseRequest, WatchAllRequest,
}

messages! {
    REPLIES, v1:
    ErrorDetail => |message| Some(wire::PublicError::from_detail(message).to_string()),
    Found, GetManyReply, WatchReply, WatchAllReply, StreamReply, ListBoundReply, ReportUseReply,
}

messages! {
    FEED, internal:
    SubscribeUp => |message: internal::SubscribeUp| match message.message {
        Some(internal::subscribe_up::Message::Hello(hello)) => describe(parse::HelloTarget::try_from(&hello)),
        _ => None,
    },
    Hello => |message| describe(parse::HelloTarget::try_from(&message)),
    SubscribeDown, ReadsReport, ReadsReported, TrialsReport,
    SignedPosition, Compared, Announcement, Welcomed, ReplicaSaved,
    FormerAddresses, Replacements, Replacement, Replaced,
    JoinRequest, JoinReply, RenewRequest, RenewReply, LeaveRequest, LeaveReply,
    DescribeJoinRequest, DescribeJoinReply, BecomeMemberRequest, BecomeMemberReply,
    RegisterKeysRequest, RegisterKeysReply, ReadAuditRequest, ReadAuditReply,
    RecoverRequest, RecoverReply, WatermarksRequest, WatermarksReply, RaftRequest, RaftReply,
    HandOverRequest, HandOverReply, SeenRequest, SeenReply,
    FetchScriptRequest, ScriptFile, ScriptKept, RunnerReport, RunnerReported,
    UnknownKeysReport, UsageReport, UsageReported,
    ListProjectsRequest, ListProjectsReply, FindAppsRequest, FindAppsReply,
}

/// Lists the fuzzed messages, such as `v1.GetRequest`. A test checks that no RPC's messages are missing.
pub fn messages() -> Vec<&'static str> {
    [REQUESTS, OPERATION_REQUESTS, REPLIES, OPERATION_REPLIES, FEED]
        .into_iter()
        .flatten()
        .map(|(name, _)| *name)
        .collect()
}

/// Decodes the input as one of the messages in `lists`. The first byte selects the message type.
fn read(lists: &[&[Kind]], bytes: &[u8]) -> Outcome {
    let Some((kind, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let (name, read) =
        lists.iter().copied().flatten().cycle().nth(usize::from(*kind)).expect("the lists are not empty");

    match read(bytes) {
        Ok(text) => Outcome::Read(format!("{name}: {text}")),
        Err(text) => Outcome::Rejected(text),
    }
}

pub fn descriptors() -> &'static FileDescriptorSet {
    static DESCRIPTORS: OnceLock<FileDescriptorSet> = OnceLock::new();
    DESCRIPTORS.get_or_init(|| FileDescriptorSet::decode(wire::DESCRIPTORS).expect("the descriptors decode"))
}

fn seeds(lists: &[&[Kind]]) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (number, (name, _)) in lists.iter().copied().flatten().enumerate() {
        let (package, name) = name.split_once('.').expect("package and name");
        let full_name =
            if package == "v1" { format!(".cinnabar.v1.{name}") } else { format!(".cinnabar.internal.v1.{name}") };

        let mut bytes = vec![number as u8];
        fill(&full_name, 0, &mut bytes);
        seeds.push(bytes);
    }
    seeds
}

fn find_descriptor(full_name: &str) -> &'static DescriptorProto {
    fn within(message: &'static DescriptorProto, name: &str, full_name: &str) -> Option<&'static DescriptorProto> {
        let deeper = || {
            message
                .nested_type
                .iter()
                .find_map(|nested| within(nested, &format!("{name}.{}", nested.name()), full_name))
        };
        if name == full_name { Some(message) } else { deeper() }
    }

    let mut all = descriptors()
        .file
        .iter()
        .flat_map(|file| file.message_type.iter().map(move |message| (file.package(), message)));
    let found =
        all.find_map(|(package, message)| within(message, &format!(".{package}.{}", message.name()), full_name));
    found.unwrap_or_else(|| panic!("no message {full_name}"))
}

/// Encodes a message with every field set: widely accepted strings, small numbers, and up to three levels of nesting.
fn fill(full_name: &str, depth: usize, out: &mut Vec<u8>) {
    for field in &find_descriptor(full_name).field {
        let number = field.number() as u32;
        let times = if field.label() == Label::Repeated { 2 } else { 1 };
        for _ in 0..times {
            match field.r#type() {
                Type::String => put_bytes(number, text(field.name()).as_bytes(), out),
                Type::Bytes => put_bytes(number, &[7; 16], out),
                Type::Message if depth < 3 => {
                    let mut inner = Vec::new();
                    fill(field.type_name(), depth + 1, &mut inner);
                    put_bytes(number, &inner, out);
                }
                Type::Message => {}
                Type::Fixed64 => {
                    prost::encoding::encode_varint(u64::from(number << 3 | 1), out);
                    out.extend_from_slice(&1_u64.to_le_bytes());
                }
                _ => {
                    prost::encoding::encode_varint(u64::from(number << 3), out);
                    prost::encoding::encode_varint(1, out);
                }
            }
        }
    }
}

fn text(field: &str) -> &'static str {
    match field {
        "scopes" => "workers",
        "request_id" | "id" | "token_id" => "00112233445566778899aabbccddeeff",
        "domain" => "global",
        _ => "API_KEY",
    }
}

fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    prost::encoding::encode_varint(u64::from(number << 3 | 2), out);
    prost::encoding::encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Builds one seed with two requests, framed as in a pipelined stream.
fn frames() -> Vec<Vec<u8>> {
    let mut bytes = Vec::new();
    for seed in seeds(&[REQUESTS]).iter().take(2) {
        wire::frames::append_bytes(&seed[1..], &mut bytes);
    }
    vec![bytes]
}

/// Splits off complete frames until none is left.
fn frame(bytes: &[u8]) -> Outcome {
    use wire::frames::{append_bytes, decode, split};

    let mut rest = bytes;
    let mut count = 0;
    let mut read = 0;

    loop {
        match split(rest, 4096) {
            Ok(Some((frame, left))) => {
                let mut written = Vec::new();
                append_bytes(frame, &mut written);
                assert!(rest.starts_with(&written), "round trip changed the frame");

                read += usize::from(decode::<v1::GetRequest>(frame).is_ok());
                rest = left;
                count += 1;
            }
            Ok(None) => return Outcome::Read(format!("{} frames, {} read", count.min(3), read.min(3))),
            Err(error) => return Outcome::Rejected(error.to_string()),
        }
    }
}
