//! The CLI's advice for each error reason. `docs/reference/reasons.md` lists the reasons and their arguments.

use wire::{PublicError, reason};

/// Each row maps reasons to their advice. `{name}` is replaced by the error's argument of that name.
#[rustfmt::skip]
const ADVICE: &[(&[&str], &str)] = &[
    // Permissions and tokens.
    (
        &["role_missing"],
        "For a member's token, add the role with `cinnabar role grant`. Other tokens have fixed roles: create a new \
         one with `cinnabar token create NAME --grant ROLE@ACCOUNT/STORE`.",
    ),
    (
        &["token_expired"],
        "Sign in again (`cinnabar login --oidc`), or get a new token (`cinnabar token create`) and save it with \
         `cinnabar login`. `cinnabar context list` shows the current context.",
    ),
    (
        &["no_member", "role_not_held", reason::UNKNOWN_MEMBER],
        "`cinnabar role list` shows each member's home. If that is an account, as it is after `apply`, add `-a \
         ACCOUNT`. `cinnabar role grant` creates a member.",
    ),
    (
        &[reason::UNKNOWN_TOKEN],
        "`cinnabar token list` shows the tokens. `cinnabar logout --user NAME` revokes a person's logins.",
    ),
    (&[reason::RECOVERY_TOKEN_TOO_LONG], "For a permanent token, use `cinnabar token create`."),
    (&[reason::ACCOUNT_AMBIGUOUS], "Add `-a ACCOUNT` to the command."),
    (&["user_still_served"], "Replace it first with `cinnabar secret rotate STORE/NAME --wait`."),
    (
        &["too_many_old_users", "no_rotated_user", "version_has_no_user"],
        "`cinnabar rotator list` shows the users, and what each is waiting for.",
    ),
    (&["user_locked"], "Check that a rotator is running, run `cinnabar rotator keep STORE/NAME USER`, and try again."),
    (
        &["secret_not_rotated"],
        "Turn that on with `cinnabar rotator enable`, or write a value with `cinnabar secret set`.",
    ),
    (
        &["secret_is_rotated"],
        "For a new value, run `cinnabar secret rotate STORE/{secret}`. `cinnabar rotator disable` returns it to manual \
         control.",
    ),
    (
        &["copy_needs_scope"],
        "An Admin of its store can add one with `cinnabar secret edit STORE/{secret} --add-scope SCOPE`.",
    ),

    // Protected environments.
    (&["approval_needed"], "Repeat the command with --propose. `cinnabar environment list` shows the approvers."),
    (&["nothing_to_approve"], "Repeat the command without --propose."),
    (&["own_proposal", "not_an_approver"], "`cinnabar proposal show {proposal}` says who can approve it."),
    (&["no_proposal"], "`cinnabar proposal show` lists the proposals."),
    (&["proposal_outdated", "proposer_gone"], "Close it with `cinnabar proposal reject {proposal}`."),

    // Issuers and logins.
    (&["token_is_no_login"], "Revoke it with `cinnabar token revoke`, or forget it with `cinnabar context remove`."),
    (
        &["no_logins"],
        "A login has no e-mail address if the provider sent none. Look for the person's subject in \
         `cinnabar token list`, and use that.",
    ),
    (
        &["rule_lacks_preset_claim"],
        "Delete it with `cinnabar issuer rule delete {rule}`, and create it again afterwards.",
    ),
    (
        &["read_needs_login"],
        "Sign in with `cinnabar login --oidc`, or pass a consumer token with --token-file. Without SSO, an administrator \
         runs `cinnabar role grant NAME ROLE`, `cinnabar consumer grant create APP NAME` and `cinnabar token create \
         --member NAME --use-read-grants`, and you save that token with `cinnabar login`.",
    ),
    (&["rule_needs_member"], "To let people read as a consumer, see `cinnabar consumer grant create`."),
    (&["rule_needs_preset"], "Repeat `cinnabar issuer create` with `--preset {preset} --replace`."),
    (
        &["rule_too_wide"],
        "If another claim identifies callers of a generic issuer, declare it with \
         `cinnabar issuer edit NAME --identifying-claim CLAIM`.",
    ),
    (&["no_issuer"], "`cinnabar issuer list` shows the issuers."),
    (&["issuer_exists"], "Add --replace to update its keys and settings. Its rules are kept."),
    (&["issuer_differs"], "To change its URL and keep its rules, use `cinnabar issuer edit {issuer} --url URL`."),
    (&["issuer_has_twin"], "Check that these are the keys you meant. If so, add the rules to {issuer}."),
    (&["no_rule", "rule_exists"], "`cinnabar issuer rule list` shows the rules."),
    (
        &["login_makes_no_token", "login_makes_no_rule", "login_admits_no_control_node"],
        "Use `-c NAME` to select a context with a regular API token; see `cinnabar context list`.",
    ),
    (
        &["token_outlives_login"],
        "Set --expires-in below {seconds}s, or use `-c NAME` to select a context with a regular API token.",
    ),
    (
        &["too_many_logins", "logins_too_fast"],
        "An administrator can add a rule with a higher --logins-max or --logins-per-minute under another name, and \
         then delete this one.",
    ),

    // Apps.
    (&["no_app"], "`cinnabar app list` shows the apps. `cinnabar app create` turns a plain consumer into one."),
    (&["former_name"], "Use the present name. To take this one, first run `cinnabar app allow {app}` on its machines, and then `cinnabar app create {name} --yes`."),
    (&["plan_outdated"], "Run the command again."),
    (&["no_change", "nothing_to_undo"], "`cinnabar app history APP` lists the changes."),
    (&["undo_overtaken"], "Revert the later changes first: `cinnabar app history APP` lists them."),
    (&["undo_version_gone"], "Write the values again, or retry their rollout. `cinnabar secret rollback` reverts the others one at a time."),
    (&["undo_of_rotated"], "`cinnabar secret rollback STORE/NAME VERSION` reverts one secret."),
    (
        &[reason::CHANGE_IS_SHARED],
        "To revert it for all of them, run `cinnabar secret rollback {store}/NAME` for {secrets}. To revert an older \
         change of this app, give its id from `cinnabar app history APP`.",
    ),
    (
        &[reason::APP_REWIRED],
        "`cinnabar app show {app}` lists them. To revert the write before that, run `cinnabar app rollback {app} \
         {change}`.",
    ),
    (&["variable_ambiguous"], "Use the spelling that exists, or delete that secret first."),
    (
        &["built_value_outdated"],
        "Write them together, as with `cinnabar secret import STORE FILE --update --references expand`. To replace \
         {ingredient} alone, add --leave-outdated.",
    ),
    (
        &[reason::IMPORT_UNDOES_CHANGE],
        "Export again, or remove those names from the file. To go back on purpose, run `cinnabar secret rollback \
         {store}/NAME VERSION` or `cinnabar app rollback`.",
    ),
    (&[reason::DEFAULT_HIDES_VARIABLE], "Give that variable its value in the file, or write the default in place of the reference."),
    (
        &["secret_in_rollout"],
        "Wait with `cinnabar rollout show STORE/{secret} --wait`, or end it with `cinnabar rollout promote` or \
         `cinnabar rollout abort`.",
    ),
    (&["exempt_beside_rollout"], "--stages rolls all of them out together, and --now applies all at once."),
    (
        &[reason::PLAN_TRIES_NOTHING],
        "Give `render` an `on_change` command that fails on a bad value. Or add --strict, check the first edges \
         yourself, and run `cinnabar rollout promote`.",
    ),
    (&[reason::COMMITTED_NOT_LIVE], "Do not repeat the change. `cinnabar status --tree` shows the edges."),
    (
        &[reason::COMMITTED_EDGE_AWAY],
        "Do not repeat the change: the edge gets it when it reconnects. If its machine is gone, run `cinnabar node \
         remove NAME`. If it is in the wrong hands, run `cinnabar node revoke NAME`, and replace what it could read.",
    ),
    (&["account_name_taken"], "Choose another name. `cinnabar account list` shows those that exist."),
    (&["secret_into_variable"], "Leave it out, or delete the target's variable first."),
    (&["consumer_reads_other_stores"], "Ask a Deployer of the account, or of all those stores, to bind it."),
    (&["name_not_risky"], "`exec` passes other names without it. `cinnabar app show APP` lists what is withheld."),
    (&["name_reserved"], "Pass it with `cinnabar exec APP --map NAME=STORE/NAME`."),
    (&["allowed_value_needs_bind"], "`cinnabar app show {consumer}` lists its allowed names and its stores."),
    (&["empty_value_hides_shared"], "Add --skip-empty to leave them out, or --force-empty to write them anyway."),
    (&["app_store_gone"], "`cinnabar store list --deleted` shows whether the store can still be undeleted."),
    (&[reason::VARIABLE_NOT_PASSED], "For an app, `cinnabar app show {consumer}` lists the secrets."),

    // Stores, secrets and bindings.
    (&["secret_not_plain"], "Omit --plain, or delete the secret and create a variable."),
    (
        &["variable_needs_plain"],
        "If the value is not secret, add --plain (in an import: --plain {secret}). Otherwise delete the variable, and \
         create a secret.",
    ),
    (&["store_not_empty", "store_in_use", "secret_in_use", "nodes_lack_certificate"], "Add --force to proceed anyway."),
    (
        &["value_not_json_object"],
        "Correct the value. In an existing secret, `cinnabar secret set STORE/{secret} --field NAME` changes one field, \
         and `cinnabar secret edit STORE/{secret} --json-object=false` allows any value.",
    ),
    (
        &["version_not_json_object"],
        "Write a JSON object with `cinnabar secret set STORE/{secret}`, or do without the mark (`--json-object=false`).",
    ),
    (&["field_write_beside_candidate"], "Promote or drop the candidate first, or confirm with --cas and the etag from `cinnabar secret show`."),
    (&["secret_not_json_object"], "Mark it with `cinnabar secret edit STORE/{secret} --json-object`."),
    (
        &["field_write_ends_rollout"],
        "Wait for the rollout with `cinnabar rollout show STORE/{secret} --wait`, abort it, or confirm with --cas \
         and the etag from `cinnabar secret show`.",
    ),
    (&["vault_mount_in_use"], "If those clients expect the new KV version, add --change-kv-version."),
    (&["deleted_store_name_taken"], "Add `--name NAME` to the command."),
    (&["secret_not_deleted"], "Delete it with `cinnabar secret delete STORE/{secret}`."),
    (&["no_version"], "`cinnabar secret versions STORE/{secret}` lists the versions."),
    (&["version_not_expected"], "Check it with `cinnabar secret show STORE/{secret}`."),
    (
        &["staged_version_not_expected"],
        "Wait for the rollout with `cinnabar rollout show STORE/{secret} --wait`.",
    ),
    (&["scope_missing"], "To add the scope: `cinnabar secret edit STORE/{secret} --add-scope {scope}`"),
    (&[reason::SCOPE_NEEDED], "To add the scope: `cinnabar secret edit {store}/{secret} --add-scope {scope}`"),
    (
        &["no_edge_with_label"],
        "Label an edge with `cinnabar node label NODE {label}`. `cinnabar node list` shows the existing labels.",
    ),
    (&["no_consumer"], "Create it with `cinnabar consumer create {consumer}`."),
    (&["binding_exists"], "Use `cinnabar consumer bind --replace` to replace the binding atomically."),

    // Limits.
    (
        &["byte_quota_reached"],
        "`cinnabar store edit STORE --versions N` removes old versions, and `cinnabar account quota set --bytes SIZE` \
         raises the quota. To replace a value now, first destroy an old version: `cinnabar secret destroy STORE/NAME \
         --exact VERSION`. See docs/operations/storage-limits.md.",
    ),
    (
        &["cluster_full"],
        "`cinnabar store edit STORE --versions N` removes old versions, and `cinnabar account quota set \
         --cluster-bytes SIZE` raises the limit. To replace a value now, first destroy an old version: `cinnabar \
         secret destroy STORE/NAME --exact VERSION`. See docs/operations/storage-limits.md.",
    ),
    (
        &["too_many_bindings"],
        "This limit cannot be raised. Bind the whole store instead: `cinnabar consumer bind {consumer} --store STORE`.",
    ),
    (
        &[
            "too_many_accounts", "too_many_consumers", "too_many_consumer_tokens", "too_many_tokens",
            "too_many_members", "too_many_member_tokens", "too_many_roles", "too_many_nodes", "too_many_join_tokens",
            "too_many_workers", "too_many_own_secrets",
        ],
        "This limit cannot be raised.",
    ),
    (
        &["script_too_large", "script_quota_reached", "own_secret_quota_reached", "too_many_kept_secrets"],
        "`cinnabar worker limits` shows and changes the limits.",
    ),

    // Workers.
    (&["secrets_changed"], "Add --force to roll back anyway and restore the old secrets."),
    (&["route_taken"], "If it is the last route of {worker}, use `cinnabar worker unroute`."),
    (
        &["own_secret_pinned"],
        "`cinnabar context exec -- npx wrangler secret put {binding} --name {worker}` sets a value and deploys it.",
    ),
    (
        &["own_secrets_not_staged"],
        "For a gradual change, run `wrangler versions secret put`, and then \
         `wrangler versions deploy OLD@90% NEW@10%`.",
    ),
    (
        &["own_value_deleted"],
        "Set it again with `wrangler secret put {binding}`, or set several with `wrangler secret bulk`.",
    ),
    (
        &["no_worker_version", reason::UNKNOWN_WORKER_VERSION],
        "`cinnabar worker versions {worker}` lists the retained versions.",
    ),

    // The cluster.
    (&["cluster_not_founded"], "Bootstrap it with `cinnabar cluster init`."),
    (&["authority_changed"], "Check the current state with `cinnabar cluster ca show`."),
    (
        &[reason::LEVEL_NEEDED],
        "Upgrade all nodes, then run `cinnabar cluster level raise`. `cinnabar cluster level` shows which nodes need \
         upgrading.",
    ),
    (
        &[reason::MEMBERSHIP_REFUSED],
        "`cinnabar cluster status` lists the members. `cinnabar cluster add` adds one, and `cinnabar cluster promote` \
         makes it a voter. `cinnabar cluster remove` accepts --force.",
    ),
    (&[reason::UNKNOWN_NODE], "`cinnabar node list` shows the nodes."),
    (&["control_node_cannot_leave"], "Run `cinnabar cluster remove {node}`, and then `cinnabar node revoke {node}`."),
    (&[reason::NODE_IS_MEMBER], "Run `cinnabar cluster remove {node}` first."),
    (&[reason::NODE_NEVER_HAD_AUTHORITY], "Revoke it without `--keep-authority`."),
    (&[reason::DEVELOPMENT_AUTHORITY], "Start `cinnabar dev` with a new directory (--data)."),
    (&[reason::NODE_TOO_OLD], "Upgrade the control nodes to {needed} or later, and try again."),
    (&[reason::UNKNOWN_CALL], "Install the CLI of the same release as the control nodes."),
    (&[reason::ALL_LOCKED], "`cinnabar status` shows whether a node is unlocked."),
    (&[reason::AUDIT_ENTRIES_MISSING], "Use --since to set the export's start time."),
    (
        &[reason::ISSUER_UNKNOWN],
        "The cluster's CA may have been rotated. Copy `identity/ca.pem` from a control node's data directory and run \
         `cinnabar context ca NAME --ca FILE`",
    ),

    (&["outlives_caller"], "Set a shorter --expires-in, or use a token and a role that last longer."),
    (&["role_outlives_caller"], "Set a shorter time with --for, or use a token and a role that last longer."),
    (&["needs_lasting_access"], "Use a token and a role without an expiry."),

    // Environments.
    (&[reason::EDGE_LACKS_ENVIRONMENT], "`cinnabar environment list` shows the edges of each environment."),
    (
        &["no_environment"],
        "`cinnabar environment list` shows them. An administrator creates this one with `cinnabar environment set \
         {environment} --add-edge EDGE`.",
    ),
    (&["worker_needs_environment"], "Run `cinnabar app create {worker} --environment NAME`."),
    (&["values_leave_environment"], "If you mean that, move it with `cinnabar store move {store}`, which asks first."),
    (&["too_many_former_names"], "Run `cinnabar app allow` with the present name on its machines. Then free a former name by creating an app of that name, with --yes, and deleting it."),
    (&["environment_missing"], "Add --environment NAME or --all-environments. In an access file, set `environment`."),
    (&["credential_of_other_place"], "Roll or revoke it first. `cinnabar access list --store STORE` lists who can read the store."),
    (&["too_many_domains"], "Each environment takes one key domain. Delete an unused one with `cinnabar environment delete`."),
    (&["environments_mixed"], "Give each environment a store of its own, or use one that is for all environments."),
    (&["environment_has_stores"], "Move them with `cinnabar store move STORE --environment NAME`."),
    (&["environment_has_edges"], "Remove an edge with `cinnabar environment set {environment} --remove-edge EDGE`."),
    (&["environment_busy"], "Try again when `cinnabar key status` shows no running job."),
    (&["domain_of_environment"], "Use --environment {environment} instead of --domain."),
    (&[reason::READERS_CUT_OFF], "Admit their edges first, with `cinnabar environment set NAME --add-edge EDGE`."),

    // Key domains.
    (
        &["no_domain"],
        "List key domains with `cinnabar key domain list`, or create this one with \
         `cinnabar key domain create {domain}`.",
    ),
    (&["domains_need_edge"], "Omit --domain."),

    // Lookups.
    (
        &[reason::CONSUMER_ABSENT],
        "Check the spelling with `cinnabar consumer list`, and the account. `cinnabar app create` creates an app, and \
         `cinnabar app delete {consumer} --undo` restores a deleted one.",
    ),
    (
        &[reason::BINDING_TARGET_DELETED],
        "To bind it again: `cinnabar consumer bind {consumer} {binding}=STORE/NAME --replace`",
    ),
    (&[reason::NOT_IN_BOUND_STORE], "`cinnabar secret list STORE` shows the names and scopes."),
    (
        &[reason::SIGNING_KEY_UNKNOWN],
        "Check the control plane with `cinnabar doctor`. If the issuer was created with `--keys`, replace them.",
    ),
    (
        &["read_not_granted"],
        "Ask somebody who manages this consumer to run `cinnabar consumer grant create {consumer} {member}`. If \
         you have a grant in an account where you have no role, name it with `-a`.",
    ),
    (
        &[reason::KEY_MISSING],
        "Check this edge's connection with `cinnabar status`, or choose another edge with `--edge`.",
    ),
];

/// Returns the advice for the error's reason. A missing argument becomes an uppercase placeholder for the user to fill
/// in.
pub(super) fn find_advice(error: &PublicError) -> Option<String> {
    let (_, advice) = ADVICE.iter().find(|(reasons, _)| reasons.contains(&error.reason.as_str()))?;

    let mut text = String::new();
    for piece in advice.split('{') {
        match piece.split_once('}') {
            Some((name, rest)) => {
                text += &error.argument(name).map_or_else(|| name.to_uppercase(), str::to_owned);
                text += rest;
            }
            None => text += piece,
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_uses_only_known_reasons_and_arguments() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/reasons.md"))
            .unwrap();

        for (reasons, advice) in ADVICE {
            for reason in *reasons {
                let row = page
                    .lines()
                    .find(|row| row.contains(&format!("| `{reason}` |")))
                    .unwrap_or_else(|| panic!("no reason {reason}"));
                for (name, _) in advice.split('{').filter_map(|piece| piece.split_once('}')) {
                    assert!(row.contains(&format!("`{name}`")), "{reason} has no argument {name}");
                }
            }
        }
    }
}
