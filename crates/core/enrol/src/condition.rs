//! Measures the condition of a node's machine. Edges and control nodes report it in the same form.

use std::path::Path;

use runtime::{config::Join, listen::ListenerHealth, tls::ServerTls};
use wire::internal::NodeCondition;

/// A restore writes a new operator token to this file in the data directory.
pub const OPERATOR_TOKEN_FILE: &str = "operator.token";

/// Measures the machine's current condition, such as its disk space. The caller sets `wall_ms` when it sends the
/// result.
pub fn measure_condition(
    data_dir: &Path,
    join: &Join,
    tls: &ServerTls,
    listener_health: &ListenerHealth,
    has_write_failed: bool,
) -> NodeCondition {
    // Zero means that the size is unknown.
    let space = runtime::measure_disk_space(data_dir).unwrap_or_default();
    NodeCondition {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        disk_free_bytes: space.free_bytes,
        disk_bytes: space.bytes,
        cannot_store: has_write_failed || space.is_read_only,
        refuses_callers: listener_health.describe_recent_rejections().is_some(),
        certificate_ends_ms: tls.own_certificate().not_after.get(),
        certificate_begins_ms: tls.own_certificate().not_before.get(),
        reload_failed: runtime::config::has_reload_failed(),
        has_join_token: join.locate_token().is_some_and(|file| runtime::is_stored_on_disk(&file)),
        has_operator_token: runtime::is_stored_on_disk(&data_dir.join(OPERATOR_TOKEN_FILE)),
        has_recovery_key: data_dir.ends_with("control") && runtime::is_stored_on_disk(&locate_recovery_key(data_dir)),
        ..NodeCondition::default()
    }
}

/// Returns the path of a recovery key that lies next to the configuration.
fn locate_recovery_key(data_dir: &Path) -> std::path::PathBuf {
    if data_dir.starts_with("/var/lib/cinnabar") {
        "/etc/cinnabar/recovery.key".into()
    } else {
        data_dir.with_file_name("recovery.key")
    }
}
