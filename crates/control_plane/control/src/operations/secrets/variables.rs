//! Writes and reads plain variables. No other operation returns a value to an operator.

use std::sync::Arc;

use state::{CommandKind, Modifier, Right};
use wire::{parse, parse::FieldError, v1};

use super::{parse_secret_refs, together};
use crate::{
    api::{
        call::Call,
        operation::{KeyUse, Need, Operation},
    },
    cluster::hand_over::hand_over,
    core::Core,
    error::{ApiError, broken},
    keys,
    operations::{resolve, resolve::parse_required},
};

/// The limit on variables per request, so that their values fit into one gRPC message.
const READ_MAX: usize = 50;

pub(crate) static SET_VARIABLES: Operation<v1::SetVariablesRequest, v1::SetValuesReply> =
    Operation::change("secrets.set_variables", Need::Of(CommandKind::SetVariables.right()), &set_variables)
        .with_keys(|_| KeyUse::SEALS_VALUE);

async fn set_variables(
    core: Arc<Core>,
    call: Call,
    message: v1::SetVariablesRequest,
) -> Result<v1::SetValuesReply, ApiError> {
    super::check_count("plain", message.plain.len(), "is empty: specify the names of the variables")?;
    let names = message.plain.into_iter().map(|name| parse::name("plain", name)).collect::<Result<_, _>>()?;
    together::set_values(core, call.with_modifier(Modifier::Plain(names)), parse::required("write", message.write)?)
        .await
}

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
            let value = keys::open_value(&core, state, id, &record, current.value_id)?.expose().to_vec();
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
