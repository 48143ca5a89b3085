//! The dashboard of real control nodes, over plain HTTP. `roles` tries every route.

mod roles;

use futures::future::join_all;
use tests::{
    clients::Pages,
    process::{Fleet, until},
    support::dashboard::{TAKEN, fetch_newest, start},
};
use wire::v1;

async fn sign_in(fleet: &Fleet, token: &str) -> Pages {
    let address = fleet.dashboard("control-1");
    Pages::sign_in(address, &format!("http://{address}"), token).await
}

fn account_path(rest: &str) -> String {
    format!("/accounts/{}{rest}", Fleet::ACCOUNT)
}

async fn count_versions(fleet: &Fleet) -> usize {
    let operator = fleet.operator();
    operator
        .client
        .list_versions(v1::ListVersionsRequest { secret: Some(operator.secret(TAKEN)) })
        .await
        .unwrap()
        .versions
        .len()
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_guards_against_csrf_and_form_replay() {
    let fleet = start(1, 0, None).await;
    let address = fleet.dashboard("control-1");
    let pages = sign_in(&fleet, &fleet.credentials().1).await;
    let anonymous = Pages::unauthenticated(address, &pages.origin);
    let path = account_path("/stores/default/secrets/TAKEN/value");
    let form = [("source", "generate"), ("length", "40"), ("request_id", "0123456789abcdef0123456789abcdef")];

    let mut responses = vec![
        (200, anonymous.get("/sign-in").await),
        (200, anonymous.get("/assets/script.js").await),
        (404, anonymous.get("/nothing").await),
        (200, pages.get(&path).await),
        (404, pages.get(&account_path("/stores/nothing")).await),
        (403, pages.send("GET", &path, &[("Host", &format!("localhost:{}", address.port()))], &[]).await),
        (403, pages.send("POST", &path, &[("Host", pages.host())], &form).await),
    ];

    // Forms from any other origin are rejected.
    let other_port = format!("http://{}", fleet.address("control-1"));
    let longer = format!("{}.example", pages.origin);
    for origin in [other_port.as_str(), &longer, &format!("https://{address}"), "http://other.example", "null", ""] {
        let headers = [("Host", pages.host()), ("Origin", origin)];
        responses.push((403, pages.send("POST", &path, &headers, &form).await));
        responses.push((403, anonymous.send("POST", "/sign-in", &headers, &[("token", &fleet.credentials().1)]).await));
    }
    assert_eq!(count_versions(&fleet).await, 1, "a rejected form was applied");

    // Submit the form twice. It generates a different value each time, but the node must not write a second version.
    responses.push((303, pages.post(&path, &form).await));
    pages.post(&path, &form).await;
    let typed = [("value", "typed"), ("expect_version", "2"), ("request_id", "fedcba9876543210fedcba9876543210")];
    responses.extend(
        join_all([pages.post(&path, &typed), pages.post(&path, &typed)])
            .await
            .into_iter()
            .map(|response| (303, response)),
    );
    assert_eq!(count_versions(&fleet).await, 3, "two forms were sent twice each");

    for (index, (status, response)) in responses.iter().enumerate() {
        assert_eq!(response.status, *status, "response {index}: {}", response.text());
        let header = |name| response.header(name).unwrap_or_default();
        assert_eq!(
            ["cache-control", "x-content-type-options", "referrer-policy"].map(header),
            ["no-store", "nosniff", "same-origin"]
        );
        let policy = header("content-security-policy");
        assert!(
            policy.contains("default-src 'none'")
                && policy.contains("frame-ancestors 'none'")
                && !policy.contains("unsafe"),
            "{policy}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollouts_are_controlled_from_cli_and_dashboard() {
    let fleet = start(1, 1, None).await;
    let cli = &fleet.cli;
    let pages = sign_in(&fleet, &fleet.credentials().1).await;
    let rollout = async |word: &str| cli.ok(&["--format", "json", "rollout", word, "default/TAKEN"]).await.json();
    let page = account_path("/stores/default/secrets/TAKEN");

    cli.expect(5, &["rollout", "default", "default", "--stages", "canary=typo"]).await;
    cli.ok(&["rollout", "default", "default", "--stages", "50%", "--soak", "1h"]).await;
    assert_eq!(pages.post(&format!("{page}/value"), &[("value", "first")]).await.status, 303);
    assert_eq!(rollout("pause").await["state"], "paused");
    assert_eq!(rollout("resume").await["state"], "soaking");
    assert_eq!(cli.ok(&["--format", "json", "secret", "show", "default/TAKEN"]).await.json()["candidate"], 2);
    let first = rollout("abort").await;
    assert!(cli.expect(1, &["rollout", "show", "default/TAKEN", "--wait"]).await.stderr.contains("aborted"));

    cli.ok(&["rollout", "default", "default", "--none"]).await;
    let import =
        cli.pipe(b"TAKEN=second\n", &["secret", "import", "default", "-", "--update", "--stages", "100%"]).await;
    assert_eq!(import.code, 0, "{import:?}");

    // A page that still shows the first rollout must not promote the second.
    for (shown, status) in [(first, 409), (rollout("show").await, 303)] {
        let form = [("step", "promote"), ("rollout", shown["id"].as_str().unwrap())];
        assert_eq!(pages.post(&format!("{page}/rollout"), &form).await.status, status);
    }
    cli.ok(&["rollout", "show", "default/TAKEN", "--wait"]).await;
    assert_eq!(fleet.reader("edge-1").get(TAKEN).await.unwrap().value, b"second");
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_sessions_and_bindings_are_consistent_across_nodes() {
    const URL: &str = "https://secrets.example";
    let mut fleet = start(3, 0, Some(URL)).await;
    let client = fleet.operator().client;
    let grants = vec![v1::TokenGrant { role: "super-administrator".into(), ..Default::default() }];
    let token =
        client.create_token(v1::CreateTokenRequest { name: "ana".into(), grants, ..Default::default() }).await.unwrap();
    let nodes = ["control-1", "control-2", "control-3"].map(|name| fleet.dashboard(name));

    let code = client.create_sign_in_code(v1::CreateSignInCodeRequest {}).await.unwrap().code;
    let first = Pages::unauthenticated(nodes[0], URL).post("/sign-in", &[("code", &code)]).await;
    let cookie = first.header("set-cookie").unwrap();
    assert!(
        cookie.starts_with("__Host-")
            && ["; Secure", "; HttpOnly", "; SameSite=Lax"].iter().all(|part| cookie.contains(part))
    );
    assert_eq!(
        Pages::unauthenticated(nodes[1], URL).post("/sign-in", &[("code", &code)]).await.status,
        401,
        "a link works once"
    );

    // Concurrent bindings at different nodes are all kept.
    let pages = Pages::sign_in(nodes[0], URL, &token.token).await;
    let path = account_path("/workers/shop/bind");
    let mut expected = Vec::new();
    for (prefix, save_version) in [("DEPLOYED", ""), ("SAVED", "yes")] {
        let variables = [0, 1, 2].map(|number| format!("{prefix}_{number}"));
        let bind = async |(node, variable): (_, &String)| {
            let form = [
                ("variable", variable.as_str()),
                ("store", "default"),
                ("secret", TAKEN),
                ("save_version", save_version),
            ];
            let response = pages.at(node).post(&path, &form).await;
            assert_eq!(response.status, 303, "{}", response.text());
        };
        join_all(nodes.into_iter().zip(&variables).map(bind)).await;
        expected.extend(variables);

        let (newest, is_deployed) = fetch_newest(&fleet).await;
        let bound: Vec<_> = newest.script.unwrap().bindings.into_iter().map(|binding| binding.name).collect();
        assert_eq!((&bound, is_deployed), (&expected, save_version.is_empty()));
    }

    let same = [("variable", "SAME"), ("store", "default"), ("secret", TAKEN), ("save_version", "yes")];
    let mut statuses = join_all(nodes.map(async |node| pages.at(node).post(&path, &same).await.status)).await;
    statuses.sort_unstable();
    assert_eq!(statuses, [303, 409, 409], "a binding is never replaced implicitly");

    let rejected = pages.post(&path, &[("variable", "LATE"), ("store", "default"), ("secret", TAKEN)]).await;
    assert!(
        rejected.status >= 400 && !fetch_newest(&fleet).await.1,
        "Deploy would have shipped versions that were only saved"
    );

    // The session survives the node that created it.
    fleet.kill("control-1");
    let pages = pages.at(nodes[1]);
    let path = account_path("/stores/default/secrets/TAKEN/value");
    until("the session to continue at another node", async || {
        let response = pages.post(&path, &[("value", "new"), ("request_id", "0123456789abcdef0123456789abcdef")]).await;
        assert_ne!(response.status, 401, "the session is no longer valid");
        if response.status == 303 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(count_versions(&fleet).await, 2);

    client.revoke_token(v1::RevokeTokenRequest { token_id: token.token_id, ..Default::default() }).await.unwrap();
    let sign_in_url = format!("/sign-in?next={}", path.replace('/', "%2F"));
    assert_eq!(
        pages.at(nodes[2]).get(&path).await.header("location"),
        Some(&*sign_in_url),
        "a session ends with its token"
    );

    // Sign-in redirects only to local paths.
    for (next, expected) in
        [(&*path, &*path), ("//other.example", "/"), ("/\\other.example", "/"), ("https://other.example", "/")]
    {
        let signed_in = Pages::unauthenticated(nodes[2], URL)
            .post("/sign-in", &[("token", &fleet.credentials().1), ("next", next)])
            .await;
        assert_eq!(signed_in.header("location"), Some(expected));
    }

    let pages = Pages::sign_in(nodes[1], URL, &fleet.credentials().1).await;
    fleet.kill("control-3");
    until("the fleet page to report that there is no leader", async || {
        let response = pages.get("/fleet").await;
        if response.status == 200 && response.text().contains("cannot reach a leader") {
            Ok(())
        } else {
            Err(response.text())
        }
    })
    .await;
}

/// Covers forms whose page is out of date.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_forms_are_safe_to_resubmit() {
    let fleet = start(1, 0, None).await;
    let operator = fleet.operator();
    let pages = sign_in(&fleet, &fleet.credentials().1).await;
    let created = pages.post("/accounts", &[("name", "second")]).await;
    let second = created.header("location").and_then(|url| url.split_once("/accounts/")).unwrap().1;
    assert!(
        pages.get(&format!("/accounts/{second}")).await.text().contains("No stores yet"),
        "opening a page creates nothing"
    );

    let bind = account_path("/consumers/worker/later/bind");
    assert_eq!(pages.post(&account_path("/services"), &[("kind", "worker"), ("name", "later")]).await.status, 303);
    for step in [[("target", "new"), ("name", "NEW")], [("target", "existing"), ("secret", "NEW")]] {
        let form = [&step[..], &[("variable", "KEY"), ("store", "default"), ("value", "one")]].concat();
        assert_eq!(pages.post(&bind, &form).await.status, 303);
    }

    // A confirmation is valid only for the bindings that its preview showed.
    let id =
        operator.client.show_secret(v1::ShowSecretRequest { secret: Some(operator.secret("NEW")) }).await.unwrap().id;
    let secret = |action: &str| account_path(&format!("/stores/default/secrets/NEW/{action}"));
    let preview = async || {
        let page = pages.get(&secret("delete")).await.text();
        let rest = page.split("name=\"seen\" value=\"").nth(1).unwrap();
        rest.split('"').next().unwrap().to_owned()
    };
    let stale = preview().await;
    operator.bind("OTHER", "NEW").await;
    assert_eq!(pages.post(&account_path("/consumers/worker/later/unbind"), &[("variable", "KEY")]).await.status, 303);
    let current = preview().await;

    let edit = [("scoping", "own"), ("old_scopes", "workers"), ("cut_off", &stale)];
    assert!(
        pages.post(&secret("edit"), &edit).await.text().contains(&current),
        "the same number of services, but another one"
    );

    let delete = |seen| [("name", "NEW"), ("seen", seen)];
    assert_eq!(
        pages.post(&secret("delete"), &delete(&stale)).await.status,
        400,
        "the visitor has not seen the binding"
    );

    let imported = [("value", r#"[{"name": "NEW", "value": "two", "scopes": ["dex"]}]"#), ("update", "yes")];
    assert!(
        pages
            .post(&account_path("/stores/default/import"), &imported)
            .await
            .text()
            .contains("Removes access for 1 binding")
    );

    assert_eq!(pages.post(&secret("delete"), &delete(&current)).await.status, 303);
    assert_eq!(
        pages.post(&account_path("/stores/default/new"), &[("name", "NEW"), ("value", "other")]).await.status,
        303
    );
    let late = pages.post(&secret("value"), &[("id", &id), ("expect_version", "1"), ("value", "late")]).await;
    assert_eq!(late.status, 404, "the form was for an earlier secret of this name");

    let form = [("variable", "KEY"), ("store", "default"), ("secret", TAKEN)];
    assert_eq!(pages.post(&account_path("/workers/shop/bind"), &form).await.status, 303);
    assert!(
        pages.get(&account_path("/workers/shop/settings")).await.text().contains("secret_name = &quot;TAKEN&quot;")
    );
}
