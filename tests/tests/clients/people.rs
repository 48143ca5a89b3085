//! SSO against a real OpenID provider. `dashboard.rs` does the same in Chromium.

use std::fs;

use tests::{
    canary::{Needle, Search, format_leaks, random_alphanumeric},
    clients::{Daemon, Pages, Provider, Wrangler, create_certificate},
    process::{Fleet, FleetOptions, Ports, binary},
    support::apps::{AppCluster, Person, assert_contains},
};

const DASHBOARD: &str = "https://secrets.example";

#[tokio::test(flavor = "multi_thread")]
async fn sso_login_grants_roles_by_group_membership() {
    let extra =
        FleetOptions { dashboard: true, dashboard_url: Some(DASHBOARD.to_owned()), direct: true, ..Default::default() };
    let fleet = Fleet::start_with(2, 0, extra).await;
    let provider = Provider::start(&fleet.dir().join("provider")).await;
    fleet
        .cli
        .ok(&["issuer", "create", "company", "--url", &provider.url, "--client-id", "cinnabar", "--scope", "groups"])
        .await;
    fleet.cli.ok(&["role", "grant", "operations", "reporter"]).await;
    fleet.cli.ok(&["issuer", "rule", "create", "company/ops", "--claim", "groups=ops", "--member", "operations"]).await;

    let kept = fleet.cli.pipe(b"", &["login", "--oidc", "--id-token-file", "-"]).await;
    assert!(kept.stderr.contains("has a long-lived token"), "{kept:?}");

    let cinnabar = binary().display().to_string();
    let control = fleet.address("control-2").to_string();
    let variables = [
        ("CINNABAR", cinnabar.as_str()),
        ("CONTROL", &control),
        ("PROGRAM", Provider::PROGRAM),
        ("BROWSER", "./browser"),
    ];
    let person = Provider::interactive_environment(&fleet.dir().join("person")).with(&variables);
    fs::write(person.home().join("cluster.pem"), fleet.credentials().0).unwrap();

    let shell = async |script: &str| person.shell(&Wrangler::Old.call(), b"", script).await;
    let script = r#"
        printf '#!/bin/sh\nexec node "$PROGRAM" visit "$1"\n' >browser && chmod +x browser
        "$CINNABAR" context add work --control "$CONTROL" --ca cluster.pem --no-token
        PERSON=eve "$CINNABAR" login --oidc || echo "eve gets $?" >&2
        echo | python3 -c 'import os, pty; pty.spawn([os.environ["CINNABAR"], "login"])' >&2
        echo 'a line beside the certificate' >>cluster.pem
        "$CINNABAR" context add work --control "$CONTROL" --ca cluster.pem --no-token
        "$CINNABAR" --format json whoami"#;
    let run = shell(script).await;
    assert!(run.json()["roles"][0] == "reporter" && run.stderr.contains("eve gets 4"), "{run:?}");
    assert!(run.stderr.contains("press Enter for SSO"), "{run:?}");
    assert!(run.stderr.contains(r#"sent groups=["guests"]"#), "{run:?}");

    // A dashboard sign-in starts on one control node and completes on the other.
    let [first, second] =
        ["control-1", "control-2"].map(|name| Pages::unauthenticated(fleet.dashboard(name), DASHBOARD));
    assert!(first.get("/sign-in").await.text().contains("Sign in with company"));
    let to_provider = first.get("/sign-in/provider?issuer=company&next=/tokens").await;
    let cookie = to_provider.header("set-cookie").and_then(|line| line.split(';').next()).unwrap();
    let other_tab = first.get("/sign-in/provider?issuer=company").await;
    assert_ne!(other_tab.header("set-cookie").unwrap().split('=').next(), cookie.split('=').next());

    let visit = shell(&format!(r#"node "$PROGRAM" visit '{}'"#, to_provider.header("location").unwrap())).await;
    let callback = visit.stdout.trim().strip_prefix(DASHBOARD).unwrap_or_else(|| panic!("{visit:?}"));
    assert_eq!(second.get(callback).await.status, 401, "another browser has completed the sign-in");

    let send_callback =
        async |path: &str| second.send("GET", path, &[("Host", second.host()), ("Cookie", cookie)], &[]).await;
    let rejected = send_callback(&format!("{}&error=%3Cscript%3E", callback.replace("code=", "none="))).await.text();
    assert!(rejected.contains("&lt;script&gt;"), "{rejected}");

    let signed_in = send_callback(callback).await;
    assert!(
        signed_in.header("set-cookie").is_some_and(|line| line.starts_with("__Host-cinnabar-session=")),
        "{}",
        signed_in.text()
    );
    assert_eq!(signed_in.header("location"), Some("/tokens"));
    assert_ne!(send_callback(callback).await.status, 303, "a code works twice");

    // When several rules match, the dashboard offers a choice.
    fleet
        .cli
        .ok(&["issuer", "rule", "create", "company/staff", "--claim", "groups=staff", "--member", "operations"])
        .await;
    fleet.cli.ok(&["issuer", "edit", "company", "--match", "first"]).await;

    let to_provider = first.get("/sign-in/provider?issuer=company&next=/tokens").await;
    let headers = [
        ("Host", first.host()),
        ("Cookie", to_provider.header("set-cookie").and_then(|line| line.split(';').next()).unwrap()),
    ];
    let visit = shell(&format!(r#"node "$PROGRAM" visit '{}'"#, to_provider.header("location").unwrap())).await;
    let choice = first.send("GET", visit.stdout.trim().strip_prefix(DASHBOARD).unwrap(), &headers, &[]).await;

    assert!(
        choice.header("set-cookie").is_some_and(|line| line.starts_with("__Host-cinnabar-session=")),
        "{}",
        choice.text()
    );
    assert!(["rule=staff", r#"href="/tokens""#].iter().all(|link| choice.text().contains(link)), "{}", choice.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn approvers_are_told_apart_by_their_subjects() {
    let cluster = AppCluster::start().await;
    let provider = Provider::start(&cluster.dir.join("provider")).await;
    cluster.add_environments(&["prod"]).await;
    cluster.create_app("shop", "DB=first\n", "--environment prod").await;
    cluster
        .ok(&format!("issuer create company --url {} --client-id cinnabar --scope groups,email", provider.url))
        .await;
    cluster.ok(&format!("role grant operations admin@{}", cluster.account)).await;
    cluster.ok("issuer rule create company/ops --claim groups=ops --member operations").await;

    let shell = Provider::interactive_environment(&cluster.dir.join("home"));
    let sign_in = async |device: &str, subject: &str| {
        let person = cluster.connect(device, "").await;
        let script = format!(
            r#"printf '#!/bin/sh\nexec node {} visit "$1"\n' >browser && chmod +x browser
            PERSON={subject} BROWSER=./browser CINNABAR_CONFIG={} {} login --oidc"#,
            Provider::PROGRAM,
            person.config.display(),
            binary().display()
        );
        let run = shell.shell(&Wrangler::Old.call(), b"", &script).await;
        assert_eq!(run.code, 0, "{run:?}");
        person
    };
    let [laptop, phone] = [sign_in("laptop", "ana").await, sign_in("phone", "ana").await];
    let [colleague, newcomer] = [sign_in("colleague", "ben").await, sign_in("newcomer", "cy").await];
    cluster.ok("environment protect prod --approver ana@example.com,ben@example.com").await;

    let propose = async |person: &Person, value| {
        let printed = person.expect(0, value, "secret set shop/DB --propose").await;
        format!("proposal approve {} --yes --wait", &printed.split_once("proposal approve ").unwrap().1[..10])
    };
    let approve = propose(&laptop, "second").await;
    assert_contains(&phone.expect(4, "", &approve).await, &["is your own"]);
    assert_contains(&newcomer.expect(4, "", &approve).await, &["not an approver"]);
    colleague.ok(&approve).await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "second\n");

    // The issuer vouches that this proposer is somebody else, so one approval is enough.
    phone.ok(&propose(&newcomer, "third").await).await;
    assert_eq!(cluster.print_variables("shop", "", "DB").await.stdout, "third\n");
}

/// Also covers signing in through a proxy, and after a key rotation.
#[tokio::test(flavor = "multi_thread")]
async fn sso_login_works_with_a_client_secret() {
    let home = tempfile::tempdir().unwrap();
    let mut ports = Ports::default();
    let secret = format!("{}+/~:", random_alphanumeric(30));
    let address = ports.claim().unwrap();
    let redirect = format!("http://localhost:{}/done", ports.claim().unwrap().port());
    let config = format!("Listen 127.0.0.1\nPort {}\nBasicAuth node letmein\nLogLevel Connect\n", address.port());
    let proxy = Daemon::start_proxy("tinyproxy", &["-d"], &config, address, home.path()).await;

    let environment =
        [("https_proxy", &*format!("http://node:letmein@{address}")), ("no_proxy", ".internal,127.0.0.1")];
    let fleet = Fleet::bootstrapped(FleetOptions { direct: true, ..Default::default() }, &environment).await;

    let [cert, key] = create_certificate(home.path());
    let cinnabar = binary().display().to_string();
    let control = fleet.address("control-1").to_string();
    fs::write(&key, [fs::read(&cert).unwrap(), fs::read(&key).unwrap()].concat()).unwrap();
    let person = Provider::interactive_environment(home.path()).with(&[
        ("NODE_EXTRA_CA_CERTS", &cert),
        ("TLS_FILE", &key),
        ("CLIENT_SECRET", &secret),
        ("REDIRECT_URI", &redirect),
        ("CINNABAR", &cinnabar),
        ("CONTROL", &control),
        ("PROGRAM", Provider::PROGRAM),
    ]);
    let provider = Provider::start_with(&person, "https").await;

    let options = "--client-id confidential --client-secret-file - --scope groups";
    let create =
        format!("issuer create company --url {} --ca {cert} --redirect-uri {redirect} {options}", provider.url);
    let mut output = String::new();
    for line in [
        &create,
        "role grant everyone reporter",
        "role grant operations admin",
        "issuer rule create company/all --claim groups=staff --member everyone",
        "issuer rule create company/ops --claim groups=ops --member operations",
        "key rotate kek",
        "--format json issuer list",
        "--format json audit list",
    ] {
        let run = fleet.cli.pipe(format!("{secret}\r\n").as_bytes(), &line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
        output += &run.stdout;
    }
    assert!(output.contains("reseal-client-secret") && !output.contains(&secret));

    fs::write(person.home().join("cluster.pem"), fleet.credentials().0).unwrap();
    let script = r#"
        export CINNABAR_CONFIG=$PWD/first.toml
        printf '#!/bin/sh\nexec node "$PROGRAM" visit "$1"\n' >browser && chmod +x browser
        "$CINNABAR" context add work --control "$CONTROL" --ca cluster.pem --no-token
        BROWSER=./browser "$CINNABAR" login --oidc >&2
        cp first.toml stolen.toml
        "$CINNABAR" logout
        CINNABAR_CONFIG=$PWD/stolen.toml "$CINNABAR" whoami || echo "the copy gets $?" >&2
        { until url=$(grep -so 'https://.*' prompt); do sleep 0.1; done; echo typo; ELSEWHERE=1 ./browser "$url"; } |
            "$CINNABAR" --format json login --oidc --no-browser 2>prompt"#;
    let run = person.shell(&Wrangler::Old.call(), b"", script).await;
    assert!(
        run.stderr.contains("the copy gets 4") && run.json()["roles"] == serde_json::json!(["admin", "reporter"]),
        "{run:?}"
    );

    assert!(fleet.cli.ok(&["logout", "--user", "ana@example.com"]).await.stderr.contains("revoked: 1"));
    assert!(fleet.cli.expect(5, &["logout"]).await.stderr.contains("was kept"));

    assert!(proxy.read_log().contains("CONNECT localhost:"), "{}", proxy.read_log());
    drop(proxy);

    // The client tries other control nodes only after a temporary error.
    let [issuer, code, code_verifier, redirect_uri, nonce] =
        ["company", "code", "verifier", &redirect, "nonce"].map(String::from);
    let request = wire::v1::LoginRequest { issuer, code, code_verifier, redirect_uri, nonce, ..Default::default() };
    let failed = fleet.operator().client.impatient().login(request).await.unwrap_err();
    assert!(failed.attempts > 1 && failed.error.message.contains("through the proxy"), "{failed:?}");

    for (host, is_proxied) in [("localhost", true), ("127.0.0.1", false)] {
        let failed = fleet
            .cli
            .expect(5, &["issuer", "create", "other", "--url", &provider.url.replace("localhost", host)])
            .await
            .stderr;
        assert!(failed.contains("through the proxy") == is_proxied && !failed.contains("letmein"), "{failed}");
    }

    let (_, found) = Search::new(&[&Needle::of("the client secret", secret.as_bytes())]).dir(fleet.dir(), &[]);
    assert!(found.is_empty(), "{}", format_leaks(&found));
}
