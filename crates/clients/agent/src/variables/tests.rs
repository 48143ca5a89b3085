use super::*;

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|entry| (*entry).to_owned()).collect()
}

/// Chooses for a plain consumer. With `held`, this is a restart.
fn choose(bound: &[v1::Bound], only: &[String], map: &[String], held: &[Variable]) -> Result<VariableChoice, Failure> {
    let listed = v1::ListBoundReply { bound: bound.to_vec(), ..Default::default() };
    let running = if held.is_empty() { None } else { Some(held) };
    super::choose(&listed, &Selection { only, map, preserved: BTreeSet::new() }, running)
}

/// Lists an app whose own store is bound as `shop`.
fn list_app(names: &[(&str, &str)], strict: bool) -> v1::ListBoundReply {
    let app = v1::BoundApp {
        own_bindings: strings(&["shop"]),
        allowed: strings(&["NODE_OPTIONS"]),
        strict,
        ..Default::default()
    };
    v1::ListBoundReply { bound: bound(names), app: Some(app), ..Default::default() }
}

fn describe(chosen: &VariableChoice) -> Vec<String> {
    chosen.variables.iter().map(|entry| format!("{}={}", entry.name, entry.path())).collect()
}

fn bound(names: &[(&str, &str)]) -> Vec<v1::Bound> {
    names
        .iter()
        .zip(0..)
        .map(|((binding, secret), tag)| v1::Bound {
            settled_previous: None,
            binding: (*binding).into(),
            secret: (*secret).into(),
            version: 1,
            tag,
        })
        .collect()
}

fn names(bound: &[v1::Bound], only: &[&str], map: &[&str]) -> Vec<String> {
    describe(&choose(bound, &strings(only), &strings(map), &[]).unwrap())
}

fn rejection(bound: &[v1::Bound], only: &str, map: &[&str]) -> String {
    let map: Vec<String> = map.iter().map(|entry| (*entry).to_owned()).collect();
    let only: Vec<String> = only.split(',').filter(|entry| !entry.is_empty()).map(ToOwned::to_owned).collect();
    choose(bound, &only, &map, &[]).unwrap_err().to_string()
}

#[test]
fn only_and_map_options_select_variables() {
    let all = bound(&[("DB", ""), ("my_store", "api-key"), ("my_store", "TOKEN")]);
    assert_eq!(names(&all, &[], &[]), ["DB=DB", "TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]);
    assert_eq!(names(&all, &["DB"], &["KEY=my-store/api-key"]), ["DB=DB", "KEY=my_store/api-key"]);
    assert_eq!(names(&all, &["KEY"], &["KEY=my_store/api-key"]), ["KEY=my_store/api-key"]);
    assert_eq!(names(&all, &["my_store/TOKEN", " api-key"], &[]), ["TOKEN=my_store/TOKEN", "api_key=my_store/api-key"]);

    for (only, map) in [("NOTHING", "A=DB"), ("DB", "A=NOTHING")] {
        let rejection = rejection(&all, only, &[map]);
        assert!(rejection.contains("cannot read NOTHING") && rejection.contains("my_store/TOKEN"), "{rejection}");
    }
    for map in ["DB", "1A=DB", "=DB", "A-B=DB"] {
        rejection(&all, "", &[map]);
    }
}

#[test]
fn running_command_keeps_its_variables_and_their_sources() {
    let held = choose(&bound(&[("one", "DB")]), &[], &[], &[]).unwrap().variables;

    for only in [&[][..], &["DB".to_owned()]] {
        let next = choose(&bound(&[("other", "DB"), ("one", "DB")]), only, &[], &held).unwrap();
        assert!(next.contested[0].starts_with("DB keeps using one/DB"), "{next:?}");
        let next = next.variables;
        assert!(next.len() == 1 && next[0].binding == "one" && next[0].is_required, "{next:?}");
    }
}

#[test]
fn deleted_secret_holds_back_a_restart_only_if_it_was_requested() {
    let held = choose(&bound(&[("one", "DB"), ("one", "OLD")]), &[], &[], &[]).unwrap().variables;
    let now = bound(&[("one", "DB")]);

    assert_eq!(describe(&choose(&now, &[], &[], &held).unwrap()), ["DB=one/DB"]);
    assert!(choose(&now, &strings(&["DB", "OLD"]), &[], &held).is_err());
    assert!(choose(&now, &[], &strings(&["X=one/OLD"]), &held).is_err());
}

#[test]
fn conflict_stops_only_the_first_start_of_a_strict_app() {
    let names = [("one", "KEY"), ("shop", "DB"), ("two", "KEY")];
    let all = Selection { only: &[], map: &[], preserved: BTreeSet::new() };
    let start = |strict, selection: &Selection<'_>, running| {
        super::choose(&list_app(&names, strict), selection, running).map(|chosen| describe(&chosen))
    };

    assert!(start(true, &all, None).unwrap_err().to_string().contains("one/KEY and two/KEY"));
    assert_eq!(start(true, &all, Some(&[])).unwrap(), ["DB=shop/DB"]);
    assert_eq!(start(false, &all, None).unwrap(), ["DB=shop/DB"]);

    let preserving = Selection { preserved: BTreeSet::from(["KEY".to_owned()]), ..all };
    assert_eq!(start(true, &preserving, None).unwrap(), ["DB=shop/DB"]);
}

#[test]
fn options_still_reach_the_secrets_that_an_app_hides() {
    let listed =
        list_app(&[("shared", "DB"), ("shared", "NODE_OPTIONS"), ("shop", "DB"), ("shop", "NODE_OPTIONS")], true);
    let start = |only: &[&str], map: &[&str]| {
        let selection = Selection { only: &strings(only), map: &strings(map), preserved: BTreeSet::new() };
        super::choose(&listed, &selection, None).map(|chosen| describe(&chosen))
    };

    assert_eq!(start(&[], &[]).unwrap(), ["DB=shop/DB", "NODE_OPTIONS=shop/NODE_OPTIONS"]);
    assert_eq!(start(&["shared/DB"], &["PG=DB"]).unwrap(), ["DB=shared/DB", "PG=shop/DB"]);
    assert_eq!(
        start(&["NODE_OPTIONS"], &["DB=shared/DB"]).unwrap(),
        ["DB=shared/DB", "NODE_OPTIONS=shop/NODE_OPTIONS"]
    );
    assert!(start(&["shared/NODE_OPTIONS"], &[]).is_err());
}

#[test]
fn name_shared_by_conflicting_store_secrets_is_skipped() {
    let mut all = bound(&[("DB", ""), ("one", "DB"), ("one", "KEY"), ("two", "KEY")]);
    assert_eq!(names(&all, &[], &[]), ["DB=DB"]);
    assert!(choose(&all, &[], &[], &[]).unwrap().skipped[0].contains("matches one/KEY and two/KEY"));

    assert_eq!(names(&all, &[], &["KEY=two/KEY"]), ["DB=DB", "KEY=two/KEY"]);
    assert_eq!(names(&all, &["one/KEY"], &[]), ["KEY=one/KEY"]);
    assert!(rejection(&all, "KEY", &[]).contains("--map KEY=one/KEY"));

    all[3].tag = all[2].tag;
    assert_eq!(names(&all, &[], &[]), ["DB=DB", "KEY=one/KEY"]);
}

#[test]
fn unsafe_variable_names_are_skipped_by_default() {
    let all =
        bound(&[("shared", "LD_PRELOAD"), ("shared", "path"), ("shared", "NODE_OPTIONS"), ("shared", "PATHOLOGY")]);
    assert_eq!(names(&all, &[], &[]), ["PATHOLOGY=shared/PATHOLOGY"]);
    assert!(choose(&all, &[], &[], &[]).unwrap().skipped[0].contains("--map LD_PRELOAD=shared/LD_PRELOAD"));

    for ordinary in ["NODE_ENV", "NPM_TOKEN", "LD_SDK_KEY", "JAVA_KEYSTORE_PASSWORD"] {
        assert_eq!(names(&bound(&[("shared", ordinary)]), &[], &[]), [format!("{ordinary}=shared/{ordinary}")]);
    }

    assert_eq!(choose(&all, &[], &[], &[]).unwrap().skipped.len(), 3);
    assert_eq!(
        names(&all, &[], &["NODE_OPTIONS=shared/NODE_OPTIONS"]),
        ["NODE_OPTIONS=shared/NODE_OPTIONS", "PATHOLOGY=shared/PATHOLOGY"]
    );

    for risky in ["ENV", "TAR_OPTIONS", "LUA_INIT_5_4", "XDG_CONFIG_HOME", "AWS_ENDPOINT_URL_S3"] {
        assert_eq!(names(&bound(&[(risky, "")]), &[], &[]).len(), 1, "{risky}");
        let all = bound(&[("shared", risky)]);
        assert_eq!((names(&all, &[], &[]).len(), names(&all, &[risky], &[]).len()), (0, 1), "{risky}");
    }

    for only in ["LD_PRELOAD", "shared/LD_PRELOAD"] {
        assert!(rejection(&all, only, &[]).contains("changes how programs run"), "{only}");
    }
}

#[test]
fn deleted_own_store_stops_everything_but_the_start_of_a_migrated_app() {
    let held = choose(&bound(&[("shop", "DB")]), &[], &[], &[]).unwrap().variables;
    for only in [strings(&[]), strings(&["DB"])] {
        let selection = Selection { only: &only, map: &[], preserved: BTreeSet::new() };
        for (strict, running, is_ok) in [(true, None, false), (false, Some(&held[..]), false), (false, None, true)] {
            let mut listed = list_app(&[("shared", "DB")], strict);
            listed.app.as_mut().unwrap().store_deleted = true;
            assert_eq!(super::choose(&listed, &selection, running).is_ok(), is_ok, "{only:?} {strict} {running:?}");
        }
    }
}

#[test]
fn running_command_keeps_a_shared_source_when_it_becomes_an_app() {
    let selection = Selection { only: &[], map: &[], preserved: BTreeSet::new() };
    let both = list_app(&[("shared", "DB"), ("shop", "DB")], false);

    let mut held = choose(&bound(&[("shared", "DB")]), &[], &[], &[]).unwrap();
    for _restart in 0..2 {
        held = super::choose(&both, &selection, Some(&held.variables)).unwrap();
        assert_eq!(describe(&held), ["DB=shared/DB"]);
    }

    // A command that started as an app follows its override.
    let held = super::choose(&list_app(&[("shared", "DB")], false), &selection, None).unwrap();
    assert_eq!(describe(&super::choose(&both, &selection, Some(&held.variables)).unwrap()), ["DB=shop/DB"]);
}
