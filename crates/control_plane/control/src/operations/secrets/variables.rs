//! Reads plain variables. No other operation returns a value to an operator.

use std::sync::Arc;

use state::Right;
use wire::{parse::FieldError, v1};

use super::parse_secret_refs;
use crate::{
    cluster::hand_over::hand_over,
    core::Core,
    error::{ApiError, broken},
    keys,
    operations::operation::{Need, Operation},
    request::{
        call::Call,
        resolve::{self, parse_required},
    },
};

/// The limit on variables per request, so that their values fit into one gRPC message.
const READ_MAX: usize = 50;

pub(crate) static READ_VARIABLES: Operation<v1::ReadVariablesRequest, v1::ReadVariablesReply> =
    Operation::read("secrets.read_variables", Need::Of(Right::ReadMetadata), &read_variables).open_to_hand_over();

async fn read_variables(
    core: Arc<Core>,
    call: Call,
    message: v1::ReadVariablesRequest,
) -> Result<v1::ReadVariablesReply, ApiError> {
    if message.variables.len() > READ_MAX {
        return Err(FieldError::too_large("variables", format_args!("has more than {READ_MAX} entries")).into());
    }
    if !call.handed_over && keys::lacks_active_epoch(&core) {
        return hand_over(core, call, READ_VARIABLES.name(), message).await;
    }

    let target = parse_required("store", message.store)?;
    let requested = parse_secret_refs(message.variables)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let store = resolve::store(state, caller, &target)?;

    let mut variables = Vec::new();
    for variable in &requested {
        if let Some((id, record)) = resolve::find_in_store(state, store.id, variable)?
            && state.is_plain(id)
        {
            let current = record.current_entry().ok_or_else(|| broken("a secret's current version is missing"))?;
            let value = keys::open_value(&core, state, id, &record, current)?.expose().to_vec();
            variables.push(v1::Variable {
                id: id.to_string(),
                name: record.name.to_string(),
                value,
                version: current.version.get(),
            });
        }
    }
    Ok(v1::ReadVariablesReply { variables })
}
