//! The JSON Lines format that `audit export` writes and `audit verify` reads.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use runtime::date_in_millis;
use serde::{Deserialize, Serialize};
use wire::v1;

/// The format version, written in the first line of an export.
pub const AUDIT_EXPORT_FORMAT: u32 = 1;

/// A line of an export. There is one `Begin`, then the entries, and then one `End`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "lowercase")]
#[allow(clippy::large_enum_variant, reason = "nearly all are entries")]
pub enum AuditLine {
    Begin(AuditBegin),
    Entry(AuditEntryLine),
    End(AuditEnd),
}

/// The header line: identifies the cluster, the node and the start of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditBegin {
    /// The format version. New exports use [`AUDIT_EXPORT_FORMAT`].
    pub format: u32,
    pub cluster: String,
    /// The node that exported the log.
    pub node: u64,
    pub node_name: String,
    /// The sequence number of the oldest entry that the node holds, where the export starts. 0 if the log is empty, or
    /// if the export has a start time.
    pub held_from: u64,
    /// True if the export has every entry of its time range. This means that it was filtered by nothing but time, and
    /// that the caller was allowed to see all entries. An export can be verified only if this is true.
    pub whole: bool,
    /// The last entry that the node deleted because of its age or to free space.
    pub cut: Option<AuditCutLine>,
    /// The public keys of the nodes that are allowed to sign the audit log, according to the exporting node.
    pub signers: Vec<AuditSignerLine>,
}

/// Records a truncation of the log by describing the last deleted entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditCutLine {
    /// All entries up to this sequence number have been deleted.
    pub sequence: u64,
    pub hash: String,
    /// The entry's index in the Raft log.
    pub index: u64,
    pub time_ms: u64,
    /// The node that signed the record, or 0 for none.
    pub node: u64,
    /// The signature, in hex.
    pub signature: String,
}

/// A node and its signing key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditSignerLine {
    pub node: u64,
    /// The Ed25519 public key, in hex.
    pub key: String,
}

/// The trailer line: identifies the end of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEnd {
    /// The sequence number of the last entry, or 0 for none.
    pub sequence: u64,
    pub hash: String,
    /// The exporting node's signature, in hex. It covers where the exported range of entries begins and ends.
    pub signature: String,
    /// The number of entries.
    pub entries: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntryLine {
    pub sequence: u64,
    pub time: String,
    pub principal: AuditPrincipalLine,
    pub action: String,
    pub target: AuditTargetLine,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<AuditChangeLine>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub changes_left_out: u64,
    pub outcome: String,
    pub position: Option<String>,
    pub refusal: Option<String>,
    /// The stable name of the reason why the request was rejected. Absent in entries written below feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub arguments: BTreeMap<String, String>,
    /// The rejection message. The hash covers it only if the entry has no `reason`.
    pub message: Option<String>,
    pub request_id: Option<String>,
    pub peer: String,
    pub label: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<AuditCallLine>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub calls_left_out: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub note_number: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note_previous: Option<String>,
    pub index: u64,
    pub previous: String,
    pub hash: String,
    /// The entry as the node stores it, in Base64. Present only in exports, and only if the caller is allowed to see
    /// the whole entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<String>,
}

/// The authenticated caller that an audit entry records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPrincipalLine {
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub node: u64,
}

/// The objects that an entry is about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditTargetLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_id: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secret_ids: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicated_from_id: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub value_modified: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    pub node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub membership: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_token_id: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    pub version: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permission: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reach: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rollouts: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_store_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_store_name: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub source_secret_ids: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_name: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secret_names: Vec<String>,
}

/// One effect of a change. A side is null if the property or the object did not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditChangeLine {
    pub object: String,
    pub field: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

impl From<v1::AuditChange> for AuditChangeLine {
    fn from(v1::AuditChange { object, field, before, after }: v1::AuditChange) -> Self {
        Self { object, field, before: non_empty(before), after: non_empty(after) }
    }
}

/// A count of similar calls that wrote nothing to the Raft log: reads, and calls that were rejected early.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditCallLine {
    pub principal: AuditPrincipalLine,
    pub call: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    pub count: u64,
    pub first: String,
    pub last: String,
    pub peer: String,
    pub label: String,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl From<v1::AuditPrincipal> for AuditPrincipalLine {
    fn from(principal: v1::AuditPrincipal) -> Self {
        let v1::AuditPrincipal { kind, name, token_id, node_id } = principal;
        Self { kind, name: non_empty(name), token_id: non_empty(token_id), node: node_id }
    }
}

impl From<v1::AuditCall> for AuditCallLine {
    fn from(call: v1::AuditCall) -> Self {
        Self {
            principal: call.principal.unwrap_or_default().into(),
            call: call.call,
            account_id: non_empty(call.account_id),
            store_id: non_empty(call.store_id),
            refusal: non_empty(call.refusal),
            count: call.count,
            first: date_in_millis(call.first_ms),
            last: date_in_millis(call.last_ms),
            peer: call.peer,
            label: call.label,
        }
    }
}

impl From<v1::AuditEntry> for AuditEntryLine {
    fn from(entry: v1::AuditEntry) -> Self {
        let target = entry.target.unwrap_or_default();
        Self {
            sequence: entry.sequence,
            time: date_in_millis(entry.time_ms),
            principal: entry.principal.unwrap_or_default().into(),
            action: entry.action,
            target: AuditTargetLine {
                account_id: non_empty(target.account_id),
                store_id: non_empty(target.store_id),
                secret_ids: target.secret_ids,
                duplicated_from_id: non_empty(target.duplicated_from_id),
                value_modified: target.value_modified,
                consumer: non_empty(target.consumer),
                binding: non_empty(target.binding),
                node: target.node_id,
                token_id: non_empty(target.token_id),
                membership: non_empty(target.membership),
                member: non_empty(target.member),
                grant: non_empty(target.grant),
                replaced_token_id: non_empty(target.replaced_token_id),
                version: target.version,
                grants: target.grants,
                token_name: non_empty(target.token_name),
                permission: non_empty(target.permission),
                reach: target.reach,
                domains: target.domains,
                issuer: non_empty(target.issuer),
                rule: non_empty(target.rule),
                claims: target.claims,
                rotation: non_empty(target.rotation),
                source_store_id: non_empty(target.source_store_id),
                source_store_name: non_empty(target.source_store_name),
                source_secret_ids: target.source_secret_ids,
                rollouts: target.rollouts,
                account_name: non_empty(target.account_name),
                store_name: non_empty(target.store_name),
                secret_names: target.secret_names,
            },
            changes: entry.changes.into_iter().map(Into::into).collect(),
            changes_left_out: entry.changes_left_out,
            outcome: entry.outcome,
            position: entry.position.map(|position| types::Position::from(position).to_string()),
            refusal: non_empty(entry.refusal),
            reason: non_empty(entry.reason),
            arguments: entry.arguments,
            message: non_empty(entry.message),
            request_id: non_empty(entry.request_id),
            peer: entry.peer,
            label: entry.label,
            calls: entry.calls.into_iter().map(Into::into).collect(),
            calls_left_out: entry.calls_left_out,
            note_number: entry.note_number,
            note_previous: non_empty(entry.note_previous),
            index: entry.index,
            previous: entry.previous,
            hash: entry.hash,
            stored: non_empty(BASE64.encode(&entry.stored)),
        }
    }
}

impl From<v1::AuditCut> for AuditCutLine {
    fn from(cut: v1::AuditCut) -> Self {
        Self {
            sequence: cut.sequence,
            hash: cut.hash,
            index: cut.index,
            time_ms: cut.time_ms,
            node: cut.node_id,
            signature: cut.signature,
        }
    }
}

impl From<v1::AuditBegin> for AuditBegin {
    fn from(begin: v1::AuditBegin) -> Self {
        Self {
            format: AUDIT_EXPORT_FORMAT,
            cluster: begin.cluster_id,
            node: begin.node_id,
            node_name: begin.node_name,
            held_from: begin.held_from,
            whole: begin.whole,
            cut: begin.cut.map(Into::into),
            signers: begin
                .signers
                .into_iter()
                .map(|signer| AuditSignerLine { node: signer.node_id, key: signer.public_key })
                .collect(),
        }
    }
}

impl From<v1::AuditEnd> for AuditEnd {
    fn from(end: v1::AuditEnd) -> Self {
        let head = end.head.unwrap_or_default();
        Self {
            sequence: head.sequence,
            hash: head.hash,
            signature: if end.full_signature.is_empty() { end.signature } else { end.full_signature },
            entries: end.entries,
        }
    }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
