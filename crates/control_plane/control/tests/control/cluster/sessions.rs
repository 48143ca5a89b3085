//! Tests dashboard sessions through the control node's dashboard routes. The `state` crate tests the session rules.

use axum::Router;
use tonic::{Code, Request};
use wire::{
    ErrorKind,
    v1::{self, secrets_client::SecretsClient, sessions_client::SessionsClient, status_client::StatusClient},
};

use crate::harness::{Cluster, create, item, rejected, with_store};

fn with_bearer<M>(credential: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {credential}").parse().unwrap());
    request
}

async fn request_code(routes: &Router, credential: &str) -> Result<v1::SignInCode, Code> {
    let response =
        SessionsClient::new(routes.clone()).create_code(with_bearer(credential, v1::CreateSignInCodeRequest {})).await;
    response.map(tonic::Response::into_inner).map_err(|status| status.code())
}

async fn sign_in(routes: &Router, code: &str) -> Result<String, Code> {
    let response = SessionsClient::new(routes.clone()).start(v1::StartSessionRequest { code: code.to_owned() }).await;
    response.map(|started| started.into_inner().session).map_err(|status| status.code())
}

async fn principal_name(routes: &Router, credential: &str) -> Result<String, Code> {
    let response = StatusClient::new(routes.clone()).who_am_i(with_bearer(credential, v1::WhoAmIRequest {})).await;
    response.map(|me| me.into_inner().name).map_err(|status| status.code())
}

/// Revoking the session's token also ends the session.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_session_works_until_sign_out() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let routes: Vec<_> = nodes.iter().map(|node| node.control.open_to_dashboard("https://secrets.example")).collect();
    let operator = cluster.client(&[1, 2, 3]);
    with_store(&operator).await;

    let grants = vec![v1::TokenGrant { role: "super-administrator".to_owned(), ..Default::default() }];
    let created = operator
        .create_token(v1::CreateTokenRequest { name: "ann".to_owned(), grants, ..Default::default() })
        .await
        .unwrap();
    let api = cluster.client_with(&[2], &created.token);

    let code = api.create_sign_in_code(v1::CreateSignInCodeRequest {}).await.unwrap();
    assert_eq!(code.url, format!("https://secrets.example/sign-in#{}", code.code));
    rejected(api.start_session(v1::StartSessionRequest { code: code.code.clone() }).await, ErrorKind::Precondition);

    let session = sign_in(&routes[2], &code.code).await.unwrap();
    for dashboard in &routes {
        assert_eq!(principal_name(dashboard, &session).await.as_deref(), Ok("ann"));
        assert_eq!(sign_in(dashboard, &code.code).await, Err(Code::Unauthenticated));
    }

    let write = |name: &str| with_bearer(&session, create(vec![item(name, "value")]));
    SecretsClient::new(routes[1].clone()).write(write("A")).await.unwrap();
    assert_eq!(request_code(&routes[0], &session).await.unwrap_err(), Code::PermissionDenied);
    rejected(
        cluster.token_client_without_retries(1, &session).who_am_i(v1::WhoAmIRequest {}).await,
        ErrorKind::Unauthenticated,
    );

    SessionsClient::new(routes[0].clone()).end(with_bearer(&session, v1::EndSessionRequest {})).await.unwrap();
    for dashboard in &routes {
        assert_eq!(
            SecretsClient::new(dashboard.clone()).write(write("B")).await.unwrap_err().code(),
            Code::Unauthenticated
        );
    }

    // Sign in as the dashboard does when a user pastes a token.
    let session = sign_in(&routes[0], &request_code(&routes[0], &created.token).await.unwrap().code).await.unwrap();
    operator.revoke_token(v1::RevokeTokenRequest { token_id: created.token_id, ..Default::default() }).await.unwrap();
    for dashboard in &routes {
        assert_eq!(principal_name(dashboard, &session).await, Err(Code::Unauthenticated));
    }

    // Unknown codes count as failed logins.
    let mut responses = Vec::new();
    while responses.len() < 10_000 && responses.last() != Some(&Code::ResourceExhausted) {
        responses.push(sign_in(&routes[0], "no code").await.unwrap_err());
    }
    assert_eq!((responses[0], responses.last()), (Code::Unauthenticated, Some(&Code::ResourceExhausted)));

    drop(routes);
    for node in nodes {
        node.stop().await;
    }
}
