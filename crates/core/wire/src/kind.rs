//! The table of public error kinds, with the gRPC code, HTTP status, exit code and advice for each.

use tonic::Code;

use crate::v1;

/// The kinds of public errors. The kind indicates how the caller should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// A field is missing or not allowed. The message names it.
    InvalidArgument,
    /// A value, record or request is above its limit.
    TooLarge,
    /// The request id was used before with other content.
    RequestReused,
    /// This node does not serve this call.
    Unsupported,
    /// The caller sent no credential, or an unknown or expired one.
    Unauthenticated,
    /// The credential is valid, but does not allow this.
    Denied,
    /// The credential, consumer or node was revoked.
    Revoked,
    /// The resource does not exist, or is not visible to the caller.
    NotFound,
    /// The name is taken.
    AlreadyExists,
    /// The state is not what the request expected.
    Precondition,
    /// A quota or limit was reached.
    QuotaExceeded,
    /// The request needs a higher feature level than the cluster has.
    Level,
    /// The data key was rotated before the write was applied. The value must be re-encrypted.
    Reseal,
    /// This node is not the leader, or an election is under way.
    NotLeader,
    /// The node is temporarily unavailable.
    Unavailable,
    /// A queue or a limit on concurrent work is full.
    Busy,
    /// The node has no root key, so it cannot decrypt values.
    Locked,
    /// The deadline passed. A write may or may not have been done.
    DeadlineExceeded,
    /// The consumer has no binding of this name.
    NotBound,
    /// The secret's scopes leave out this kind of consumer.
    ScopeNotAllowed,
    /// The binding exists, but the secret or the version does not. Only a node with a complete replica returns this.
    Absent,
    /// The node has no complete replica yet, or has not reached the requested position.
    NotSynced,
    /// This node's replica is older than the caller or the cluster allows.
    TooStale,
    /// Cinnabar itself failed. The log of the server has the cause.
    Internal,
    /// The value is encrypted in a key domain that this edge does not hold.
    ForeignDomain,
    /// The change was committed, but the wait for the edges has failed.
    NotLive,
}

struct KindFacts {
    kind: ErrorKind,
    name: &'static str,
    number: v1::ErrorKind,
    code: Code,
    http: u16,
    retryable: bool,
    exit: u8,
    advice: &'static str,
}

/// One row for each kind, in the order of the enum. `docs/reference/errors.md` is generated from it.
#[rustfmt::skip]
static TABLE: [KindFacts; 26] = {
    use ErrorKind::*;
    use v1::ErrorKind as Wire;
    [
        KindFacts {
            kind: InvalidArgument, name: "invalid_argument", number: Wire::InvalidArgument,
            code: Code::InvalidArgument, http: 400, retryable: false, exit: 2,
            advice: "Correct the field named in the message.",
        },
        KindFacts {
            kind: TooLarge, name: "too_large", number: Wire::TooLarge,
            code: Code::InvalidArgument, http: 413, retryable: false, exit: 2,
            advice: "Reduce the request to the limit given in the message.",
        },
        KindFacts {
            kind: RequestReused, name: "request_reused", number: Wire::RequestReused,
            code: Code::FailedPrecondition, http: 409, retryable: false, exit: 5,
            advice: "Use a new request id for each distinct request.",
        },
        KindFacts {
            kind: Unsupported, name: "unsupported", number: Wire::Unsupported,
            code: Code::Unimplemented, http: 501, retryable: false, exit: 1,
            advice: "Control nodes accept writes, and edges serve lookups. If the node is of the right type, upgrade the older side.",
        },
        KindFacts {
            kind: Unauthenticated, name: "unauthenticated", number: Wire::Unauthenticated,
            code: Code::Unauthenticated, http: 401, retryable: false, exit: 4,
            advice: "Send a valid token or client certificate; `cinnabar context add` stores an operator token.",
        },
        KindFacts {
            kind: Denied, name: "denied", number: Wire::Denied,
            code: Code::PermissionDenied, http: 403, retryable: false, exit: 4,
            advice: "Ask an administrator for the role; `cinnabar whoami` shows your roles.",
        },
        KindFacts {
            kind: Revoked, name: "revoked", number: Wire::Revoked,
            code: Code::PermissionDenied, http: 403, retryable: false, exit: 4,
            advice: "Get a new credential, or check the name: this one was revoked or never existed.",
        },
        KindFacts {
            kind: NotFound, name: "not_found", number: Wire::NotFound,
            code: Code::NotFound, http: 404, retryable: false, exit: 3,
            advice: "Check the name or id and the account; the `list` commands show what exists.",
        },
        KindFacts {
            kind: AlreadyExists, name: "already_exists", number: Wire::AlreadyExists,
            code: Code::AlreadyExists, http: 409, retryable: false, exit: 5,
            advice: "Choose another name, or change the existing one.",
        },
        KindFacts {
            kind: Precondition, name: "precondition", number: Wire::Precondition,
            code: Code::FailedPrecondition, http: 409, retryable: false, exit: 5,
            advice: "Check the current state, and adjust the request.",
        },
        KindFacts {
            kind: QuotaExceeded, name: "quota_exceeded", number: Wire::QuotaExceeded,
            code: Code::ResourceExhausted, http: 403, retryable: false, exit: 5,
            advice: "Delete unused resources, or raise the limit; `cinnabar account quota show` shows the usage.",
        },
        KindFacts {
            kind: Level, name: "level", number: Wire::Level,
            code: Code::FailedPrecondition, http: 409, retryable: false, exit: 5,
            advice: "Upgrade all nodes, then run `cinnabar cluster level raise`; `cinnabar cluster level` shows which \
                 need upgrading.",
        },
        KindFacts {
            kind: Reseal, name: "reseal", number: Wire::Reseal,
            code: Code::Aborted, http: 503, retryable: true, exit: 6,
            advice: "Try again: the data key or the secret changed during the request.",
        },
        KindFacts {
            kind: NotLeader, name: "not_leader", number: Wire::NotLeader,
            code: Code::Unavailable, http: 503, retryable: true, exit: 6,
            advice: "Try again in a moment, or connect to the leader.",
        },
        KindFacts {
            kind: Unavailable, name: "unavailable", number: Wire::Unavailable,
            code: Code::Unavailable, http: 503, retryable: true, exit: 6,
            advice: "Try again, or use another node; `cinnabar status` lists them.",
        },
        KindFacts {
            kind: Busy, name: "busy", number: Wire::Busy,
            code: Code::ResourceExhausted, http: 429, retryable: true, exit: 6,
            advice: "Wait, then try again with fewer concurrent requests.",
        },
        KindFacts {
            kind: Locked, name: "locked", number: Wire::Locked,
            code: Code::Unavailable, http: 503, retryable: true, exit: 6,
            advice: "Use an unlocked node (check each with `cinnabar status`), or restore this node's key file and \
                 restart it.",
        },
        KindFacts {
            kind: DeadlineExceeded, name: "deadline_exceeded", number: Wire::DeadlineExceeded,
            code: Code::DeadlineExceeded, http: 504, retryable: true, exit: 7,
            advice: "Check whether the change was applied, or retry with the same request id. Use `--timeout` to wait \
                 longer.",
        },
        KindFacts {
            kind: NotBound, name: "not_bound", number: Wire::NotBound,
            code: Code::PermissionDenied, http: 403, retryable: false, exit: 4,
            advice: "For an app, create or undelete the secret. Otherwise bind it: `cinnabar consumer bind KIND/NAME \
                 VAR=STORE/NAME`.",
        },
        KindFacts {
            kind: ScopeNotAllowed, name: "scope_not_allowed", number: Wire::ScopeNotAllowed,
            code: Code::PermissionDenied, http: 403, retryable: false, exit: 4,
            advice: "Add the consumer's scope to the secret: `cinnabar secret edit STORE/NAME --add-scope SCOPE`.",
        },
        KindFacts {
            kind: Absent, name: "absent", number: Wire::Absent,
            code: Code::NotFound, http: 404, retryable: false, exit: 3,
            advice: "Bind to an existing secret. A secret recreated with the same name needs a new binding.",
        },
        KindFacts {
            kind: NotSynced, name: "not_synced", number: Wire::NotSynced,
            code: Code::Unavailable, http: 503, retryable: true, exit: 6,
            advice: "Try again in a moment, or use another edge: this one is catching up.",
        },
        KindFacts {
            kind: TooStale, name: "too_stale", number: Wire::TooStale,
            code: Code::Unavailable, http: 503, retryable: true, exit: 6,
            advice: "Allow an older replica, or use an edge that can reach a control node.",
        },
        KindFacts {
            kind: Internal, name: "internal", number: Wire::Internal,
            code: Code::Internal, http: 500, retryable: false, exit: 1,
            advice: "Report it with the request id: the server's log has the cause.",
        },
        KindFacts {
            kind: ForeignDomain, name: "foreign_domain", number: Wire::ForeignDomain,
            code: Code::PermissionDenied, http: 403, retryable: false, exit: 4,
            advice: "Use an edge in that key domain; `cinnabar node list` shows each node's domains.",
        },
        KindFacts {
            kind: NotLive, name: "not_live", number: Wire::NotLive,
            code: Code::FailedPrecondition, http: 424, retryable: false, exit: 7,
            advice: "Do not repeat the change: it was committed. `cinnabar status` shows the edges that lack it.",
        },
    ]
};

impl ErrorKind {
    /// All kinds, in the order of their numbers on the wire.
    pub fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().map(|facts| facts.kind)
    }

    /// Returns the name that JSON, metrics, logs and documents use.
    pub const fn name(self) -> &'static str {
        self.facts().name
    }

    /// Returns the number on the wire.
    pub const fn number(self) -> v1::ErrorKind {
        self.facts().number
    }

    /// Returns the gRPC status code. Several kinds share one, so the kind itself travels in the metadata.
    pub const fn code(self) -> Code {
        self.facts().code
    }

    pub const fn http_status(self) -> u16 {
        self.facts().http
    }

    /// Whether the same request may succeed later or on another node. Retry a write only with the same request id.
    pub const fn retryable(self) -> bool {
        self.facts().retryable
    }

    /// Returns the exit code of the command line.
    pub const fn exit_code(self) -> u8 {
        self.facts().exit
    }

    /// Returns one sentence that says what the caller should do.
    pub const fn advice(self) -> &'static str {
        self.facts().advice
    }

    /// Returns the kind with this number, or none for a number that a newer version added.
    pub fn from_number(number: i32) -> Option<Self> {
        Self::all().find(|kind| kind.number() as i32 == number)
    }

    /// Returns the kind for a bare gRPC code. Such an error comes from the transport, a proxy, or a server that is not
    /// Cinnabar.
    pub(crate) const fn from_code(code: Code) -> Self {
        match code {
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => Self::Internal,
            // tonic reports a stream that the peer reset, and a broken connection, as cancelled.
            Code::Cancelled | Code::Unavailable => Self::Unavailable,
            Code::InvalidArgument => Self::InvalidArgument,
            // A decoder reports this code when a message exceeds its limit.
            Code::OutOfRange => Self::TooLarge,
            Code::DeadlineExceeded => Self::DeadlineExceeded,
            Code::NotFound => Self::NotFound,
            Code::AlreadyExists => Self::AlreadyExists,
            Code::PermissionDenied => Self::Denied,
            Code::ResourceExhausted => Self::Busy,
            Code::FailedPrecondition | Code::Aborted => Self::Precondition,
            Code::Unimplemented => Self::Unsupported,
            Code::Unauthenticated => Self::Unauthenticated,
        }
    }

    const fn facts(self) -> &'static KindFacts {
        &TABLE[self as usize]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn table_lists_each_proto_error_kind_once() {
        let mut numbers: Vec<_> = ErrorKind::all().map(|kind| kind.number() as i32).collect();
        assert_eq!(numbers, (1..=26).collect::<Vec<_>>(), "in the order of the proto file, none missing, none twice");
        assert!(
            v1::ErrorKind::try_from(27).is_err(),
            "a kind was added to error.proto: add its row and raise the numbers here"
        );

        numbers.dedup();
        assert_eq!(ErrorKind::all().map(ErrorKind::name).collect::<BTreeSet<_>>().len(), numbers.len(), "names differ");
        for kind in ErrorKind::all() {
            assert_eq!(ErrorKind::from_number(kind.number() as i32), Some(kind));
            assert_eq!(kind.number().as_str_name(), format!("ERROR_KIND_{}", kind.name().to_uppercase()));
        }
        assert_eq!(ErrorKind::from_number(0), None);
    }

    #[test]
    fn exit_codes_agree_with_status_codes() {
        for kind in ErrorKind::all() {
            assert_ne!(kind.code(), Code::Ok, "{kind:?}");
            assert!(kind.advice().ends_with('.') && kind.advice().len() > 20, "{kind:?}");

            // The exit code must belong to the same class of error as the HTTP status.
            let exits: &[u8] = match kind.http_status() {
                400 | 413 => &[2],
                401 => &[4],
                403 => &[4, 5],
                404 => &[3],
                409 => &[5],
                429 | 503 => &[6],
                424 | 504 => &[7],
                500 | 501 => &[1],
                other => panic!("{kind:?} has HTTP status {other}"),
            };
            assert!(exits.contains(&kind.exit_code()), "{kind:?}");
            assert_eq!(
                kind.retryable(),
                [6, 7].contains(&kind.exit_code()) && kind != ErrorKind::NotLive,
                "{kind:?}: exit codes 6 and 7 mean: try again, unless the change is known to be committed"
            );
        }
    }

    const TABLE_HEADER: &str = "| kind | gRPC code | HTTP | retry | exit | what to do |\n|---|---|---|---|---|---|\n";

    /// The table that `docs/reference/errors.md` must have. The text around it is written by hand.
    fn write_table() -> String {
        let mut table = TABLE_HEADER.to_owned();
        for kind in ErrorKind::all() {
            let retryable = if kind.retryable() { "yes" } else { "no" };
            let name = kind.name();
            let code = kind.code();
            let http = kind.http_status();
            let exit = kind.exit_code();
            let advice = kind.advice();
            table += &format!("| `{name}` | {code:?} | {http} | {retryable} | {exit} | {advice} |\n");
        }
        table
    }

    #[test]
    fn error_reference_page_matches_error_kind_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/errors.md");
        let page = std::fs::read_to_string(path).unwrap();
        let shown = page[page.find(TABLE_HEADER).unwrap()..].split_inclusive("|\n\n").next().unwrap();
        let table = write_table() + "\n";

        if std::env::var_os("CINNABAR_REGENERATE").is_some() {
            std::fs::write(path, page.replace(shown, &table)).unwrap();
        } else {
            assert_eq!(shown, table, "run the test with CINNABAR_REGENERATE=1, then read the difference");
        }
    }

    #[test]
    fn grpc_code_round_trips_through_kind() {
        for code in (1..=16).map(Code::from_i32) {
            let kind = ErrorKind::from_code(code);
            let excepted =
                matches!(code, Code::Unknown | Code::DataLoss | Code::Cancelled | Code::OutOfRange | Code::Aborted);
            assert!(excepted || kind.code() == code, "{code:?} became {kind:?}");
        }
    }
}
