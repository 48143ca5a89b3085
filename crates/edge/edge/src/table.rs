//! Sets up the edge's table in sled.

use std::{fs, io, path::Path, sync::Arc};

use runtime::config::EdgeConfig;
use seal::NodeKeyPair;
use seams::Disk;
use table::{Engine, TableDir, TableOptions, derive_index_key};

pub(crate) fn open_tables(config: &EdgeConfig, disk: Arc<dyn Disk>, node_key: &NodeKeyPair) -> Arc<TableDir> {
    let data = &config.node.data_dir;
    if let Err(error) = remove_former_files(data) {
        tracing::warn!(%error, "cannot remove the table files of an older release");
    }

    let options = TableOptions {
        engine: Engine::Sled,
        index_key: derive_index_key(&node_key.to_file_bytes()),
        cache_bytes: config.limits.index_bytes_max.bytes(),
        ..TableOptions::new(data.join("table"))
    };
    TableDir::new(disk, options)
}

/// Releases up to 0.3.0 keep these beside `table/`. They only repeat the snapshot file and the log, from which those
/// releases also rebuild them.
fn remove_former_files(data: &Path) -> io::Result<()> {
    for name in ["values", "table.old", "table.compact"] {
        match fs::remove_dir_all(data.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
