//! Machine-readable reasons for errors that occur outside the state machine, such as an invalid request field. The
//! reasons for rejected commands are in the `state` crate.
//!
//! An error needs a reason only if a front end or a program must distinguish it from others of its kind, for example to
//! add advice. A released name and its arguments never change. `docs/reference/reasons.md` is generated from both
//! tables.

macro_rules! reasons {
    ($($constant:ident = $name:literal [$($argument:ident),*] $meaning:literal;)*) => {
        $(#[doc = $meaning] pub const $constant: &str = $name;)*

        /// Each row has the name of a reason, the names of its arguments, and its meaning.
        pub const ALL: &[(&str, &[&str], &str)] = &[$(($name, &[$(stringify!($argument)),*], $meaning),)*];
    };
}

reasons! {
    // Requests.
    FIELD_EMPTY = "field_empty" [field, problem] "A field is missing or empty.";
    FIELD_INVALID = "field_invalid" [field, problem]
        "A field is invalid. `problem` is a phrase that follows the field name.";
    FIELD_MALFORMED = "field_malformed" [field, problem] "A field cannot be parsed. `problem` is a complete message.";
    ACCOUNT_AMBIGUOUS = "account_ambiguous" []
        "The token can access several accounts, and the request does not specify one.";
    ABSENT_OR_HIDDEN = "absent_or_hidden" [] "The resource does not exist, or is not visible to the token.";
    SCOPE_NEEDED = "scope_needed" [store, secret, scope] "The secret lacks the scope that the consumer needs.";
    CHANGE_IS_SHARED = "change_is_shared" [change, store, secrets]
        "The change to revert was made in another store than the app's own.";
    APP_REWIRED = "app_rewired" [app, change]
        "The app's newest change was to its bindings or allowed names. `change` is the one before that.";
    IMPORT_UNDOES_CHANGE = "import_undoes_change" [store, secrets] "An import would put back older versions.";
    IMPORT_MAY_UNDO_CHANGE = "import_may_undo_change" [store, secrets]
        "A whole file would change secrets that have destroyed versions, with which it cannot be compared.";
    DEFAULT_HIDES_VARIABLE = "default_hides_variable" []
        "A reference in an imported file would use its default, although the store or its app has that variable.";
    PLAN_TRIES_NOTHING = "plan_tries_nothing" [] "No known reader could try the values that a plan would roll out.";
    PROPOSED = "proposed" [proposal, waiting_for] "As requested, the change was saved as a proposal, and not made.";
    WARNINGS_NOT_ACCEPTED = "warnings_not_accepted" [warnings]
        "Only in the dashboard: the change waits until the user has accepted its warnings, of which each is a line.";
    POSITION_LOST = "position_lost" [] "A restore has discarded the write at this position.";
    NODE_ON_HOLD = "node_on_hold" [] "The control node was restored, and has not taken over yet.";
    COMMITTED_NOT_LIVE = "committed_not_live" [position, edges_live, edges_known]
        "The change was committed, but did not reach every edge within the wait.";
    COMMITTED_EDGE_AWAY = "committed_edge_away" [position, edges_live, edges_known, until_ms]
        "The change was committed, but an edge that is away may still accept what it withdraws.";
    ROLLOUT_RUNNING = "rollout_running" [position] "The write was committed, but its rollout has not ended within the wait.";
    ROLLOUT_NOT_PROMOTED = "rollout_not_promoted" [position]
        "The write's rollout has failed, was aborted or was overtaken, so its values were dropped.";
    READERS_CUT_OFF = "readers_cut_off" [] "A change of environments would cut off known readers, and `force` is not set.";
    LEVEL_NEEDED = "level_needed" [needed] "The request needs a higher feature level.";
    NODE_TOO_OLD = "node_too_old" [needed] "The control node runs an earlier release than the request needs.";
    UNKNOWN_CALL = "unknown_call" [] "The control node's release does not have this call.";
    UNKNOWN_MEMBER = "unknown_member" [] "No member has this name.";
    UNKNOWN_NODE = "unknown_node" [] "No node has this id or name.";
    UNKNOWN_TOKEN = "unknown_token" [] "No token has this id or name.";
    UNKNOWN_WORKER_VERSION = "unknown_worker_version" [worker] "The Worker has no such version.";
    UNKNOWN_OWN_SECRET = "unknown_own_secret" [] "A binding refers to a Worker secret that does not exist.";
    WORKER_NOT_STARTING = "worker_not_starting" [worker]
        "An older version of the Worker is still serving, and would keep its secrets.";
    AUDIT_ENTRIES_MISSING = "audit_entries_missing" [] "This node never received some of the entries to export.";

    // The cluster.
    NO_MAJORITY = "no_majority" [] "No leader was found, or too few control nodes responded in time for a quorum.";
    ALL_LOCKED = "all_locked" [] "This node is locked, and cannot reach an unlocked node.";
    MEMBERSHIP_REFUSED = "membership_refused" [] "The leader rejected a membership change.";
    NODE_IS_MEMBER = "node_is_member" [node] "A control node cannot be revoked while it is a member of the cluster.";
    NODE_NEVER_HAD_AUTHORITY = "node_never_had_authority" [] "Only a control node can have held the CA key.";
    DEVELOPMENT_AUTHORITY = "development_authority" [] "An older development cluster's CA cannot be rotated.";
    RECOVERY_TOKEN_TOO_LONG = "recovery_token_too_long" [] "A recovery token can be valid for at most one day.";
    OWN_ACCESS = "own_access" []
        "A previewed step removes the caller's own access, or changes the roles of the calling login.";

    // Lookups.
    CONSUMER_NOT_ALLOWED = "consumer_not_allowed" [account] "The caller may not act as the requested consumer.";
    CONSUMER_ABSENT = "consumer_absent" [consumer] "The credential maps to a consumer that does not exist.";
    BINDING_TARGET_DELETED = "binding_target_deleted" [consumer, binding]
        "The secret or store behind the binding was deleted.";
    NOT_IN_BOUND_STORE = "not_in_bound_store" []
        "The bound store has no secret of this name that the consumer may read.";
    VARIABLE_NOT_PASSED = "variable_not_passed" [consumer]
        "Several secrets have the variable's name, or the name is withheld.";
    EDGE_LACKS_ENVIRONMENT = "edge_lacks_environment" [environment, edge]
        "The value belongs to an environment that the edge has not been admitted to.";
    KEY_MISSING = "key_missing" [] "This node does not have the key for the value yet.";
    SIGNING_KEY_UNKNOWN = "signing_key_unknown" []
        "This node does not have the key that signed the caller's JWT, and has requested it.";

    // Warnings, which come with a success.
    VARIABLE_AFFECTED = "variable_affected" [] "Warning: a change hides, replaces, withholds or removes a variable.";
    BUILT_VALUE_LEFT = "built_value_left" [] "Warning: a value still contains a version that has been replaced.";
    BUILT_VALUE_UNLINKED = "built_value_unlinked" [] "Warning: a value no longer counts as built from another secret.";
    VALUE_CONTAINS_SECRET = "value_contains_secret" [] "Warning: a value shows another secret to more people.";
    DELETION_IS_PERMANENT = "deletion_is_permanent" [] "Warning: the account has no room to keep some deleted secrets.";
    ROLLOUT_AFFECTED = "rollout_affected" [] "Warning: a rollout has started, and covers more or less than expected.";
    ROLLOUT_ENDS = "rollout_ends" [] "Warning, only in the dashboard: a change ends a running rollout.";
    ACCESS_LOST = "access_lost" [] "Warning, only in the dashboard: a store's new scopes cut off a binding to a secret.";
    PLAN_HAS_FAULT = "plan_has_fault" [] "Warning: a stage of a rollout tests nothing, or cannot finish by itself.";
    ACCESS_REMAINS = "access_remains" [] "Warning: a removed person or token has other access, or has created some.";
    JOIN_TOKEN_STILL_ADMITS = "join_token_still_admits" []
        "Warning: an edge has lost an environment, but its join token or a rule still admits new edges to that.";
    RULE_LACKS_ENVIRONMENT = "rule_lacks_environment" []
        "Warning: stores have moved into a new environment, which the edges that a rule admits will lack.";
    RULES_OVERLAP = "rules_overlap" [] "Warning: one job can match several rules of an issuer.";
    HOLDERS_FORGOTTEN = "holders_forgotten" [] "Warning: the programs on a removed edge stop counting as holders.";
    NODES_LEFT_BEHIND = "nodes_left_behind" [] "Warning: stopped nodes lack the new feature level.";
    REPLY_INCOMPLETE = "reply_incomplete" [] "Warning: something could not be checked or listed in full.";

    // The client's own errors, which no server sends.
    CONNECTION_FAILED = "connection_failed" [cause] "The connection could not be established, or was lost.";
    CONNECTION_FORBIDDEN = "connection_forbidden" [cause]
        "The operating system denied this user permission to connect.";
    CERTIFICATE_INVALID = "certificate_invalid" [cause] "The client does not accept the server's certificate.";
    ISSUER_UNKNOWN = "issuer_unknown" [cause] "The server's certificate was issued by an untrusted CA.";
}
