//! Dashboard sign-in and sign-out. The admission layer maps a session to its token, so other operations need not handle
//! sessions.
//!
//! These writes have no request id. A code or a session is revealed only once, so the first response could not be
//! replayed to a retry.

use std::sync::Arc;

use seal::{SessionToken, SignInCode};
use state::{CommandBody, Principal, Reason, ReplyBody, State, record::SessionStage};
use wire::{ErrorKind, v1};

use crate::{
    core::Core,
    error::{ApiError, IntoApi, from_rejection, wrong_reply},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::call::Call,
};

pub(crate) static CREATE_CODE: Operation<v1::CreateSignInCodeRequest, v1::SignInCode> =
    Operation::repeatable_change("sessions.create_code", Need::Known, &create_code);

async fn create_code(core: Arc<Core>, call: Call, _: v1::CreateSignInCodeRequest) -> Result<v1::SignInCode, ApiError> {
    if call.session().is_some() {
        return Err(ApiError::new(ErrorKind::Denied, "a session cannot start another one: sign in with a token"));
    }
    call.count_change(&core)?;

    let code = SignInCode::generate(&*core.entropy);
    let body = CommandBody::CreateSignInCode { code: code.hash() };
    let principal = core
        .find(&call, |state, caller| write::rehearse_command(&core, state, caller, &body).map(|()| caller.principal()))
        .await?;
    let ReplyBody::SignInCodeCreated { expires } = core.propose(&call, principal, body).await?.body else {
        return Err(wrong_reply());
    };

    let code = code.text();
    let url = core.dashboard.get().map(|origin| format!("{origin}/sign-in#{}", code.expose())).unwrap_or_default();
    Ok(v1::SignInCode { code: code.expose().to_owned(), expires_ms: expires.get(), url })
}

pub(crate) static START: Operation<v1::StartSessionRequest, v1::StartedSession> =
    Operation::repeatable_change("sessions.start", Need::OwnProof, &start);

async fn start(core: Arc<Core>, call: Call, message: v1::StartSessionRequest) -> Result<v1::StartedSession, ApiError> {
    if call.browser.is_none() {
        return Err(ApiError::new(
            ErrorKind::Precondition,
            "only the dashboard starts sessions: open the link in a browser",
        ));
    }

    let code = SignInCode::parse(message.code.trim()).ok().map(|code| code.hash());
    let token = find_token_of_code(&core, &call, code).await?;
    let Some((token, code)) = token.zip(code) else {
        metrics::counter!("cinnabar_control_failed_logins_total").increment(1);
        return Err(from_rejection(Reason::SignInCodeInvalid.into()));
    };

    let session = SessionToken::generate(&*core.entropy);
    let reply = core
        .propose(&call, Principal::Operator { token }, CommandBody::StartSession { code, session: session.hash() })
        .await?;
    let ReplyBody::SessionStarted { expires } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::StartedSession { session: session.text().expose().to_owned(), expires_ms: expires.get() })
}

/// Finds the token that requested a sign-in code. An unknown code is treated like an unknown token: it counts against
/// the client address's rate limit, and the node catches up, in case another node has just created the code. An unknown
/// code adds nothing to the log.
async fn find_token_of_code(core: &Core, call: &Call, code: Option<[u8; 32]>) -> Result<Option<[u8; 32]>, ApiError> {
    let find = |state: &State| {
        code.map_or(Ok(None), |code| state.token_of_session(SessionStage::Code, code, core.now()).into_api())
    };
    if let Some(token) = find(&core.consensus.local_state())? {
        return Ok(Some(token));
    }

    core.limits.count_unknown_token(call.address)?;
    match code.and_then(|_| core.limits.try_acquire_catch_up_permit()) {
        Some(_permit) => find(&core.newest_state().await?),
        None => Ok(None),
    }
}

pub(crate) static END: Operation<v1::EndSessionRequest, v1::EndSessionReply> =
    Operation::repeatable_change("sessions.end", Need::Known, &end);

/// Signs out of the current session. This is exempt from rate limits, because it must always work, and each session can
/// sign out only once.
async fn end(core: Arc<Core>, call: Call, _: v1::EndSessionRequest) -> Result<v1::EndSessionReply, ApiError> {
    let Some(session) = call.session() else {
        return Err(ApiError::new(ErrorKind::Precondition, "this request has no session to sign out of"));
    };
    write::commit_command(&core, &call, |_, _| Ok(CommandBody::EndSession { session })).await?;
    Ok(v1::EndSessionReply {})
}
