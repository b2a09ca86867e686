//! Tests of finding and reading manifest files, and of how their errors are shown.

use std::path::Path;

use dray_api::json::Json;

use super::*;

const GOOD: &str = "\
apiVersion: dray/v1
kind: Workload
metadata:
  name: redis
spec:
  type: service
  replicas: 1
  template:
    containers:
      - name: main
        image: redis:7
        resources:
          limits: {cpu: 500m, memory: 64Mi}
";

/// Writes `files` to a temporary directory and loads `arguments` from it. Paths in errors are
/// relative to that directory.
fn load_files(files: &[(&str, &str)], arguments: &[&str]) -> Result<Vec<Manifest>, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    let arguments: Vec<String> =
        arguments.iter().map(|name| dir.path().join(name).display().to_string()).collect();
    let shown = |problems: ManifestProblems| {
        problems.to_string().replace(&format!("{}/", dir.path().display()), "")
    };
    load(&arguments, &Default::default(), &Default::default())
        .map(|manifests| manifests.all)
        .map_err(shown)
}

fn load_text(text: &str) -> Result<Vec<Manifest>, String> {
    load_files(&[("a.yaml", text)], &["a.yaml"])
}

fn names(documents: &[Manifest]) -> Vec<&str> {
    documents.iter().map(Manifest::name).collect()
}

#[test]
fn error_shows_source_snippet() {
    let problem = load_text(&GOOD.replace("replicas: 1", "replcas: 1 \u{1b}[31m")).err().unwrap();
    assert!(!problem.contains('\u{1b}'), "{problem}");
    let problem = load_text(&GOOD.replace("replicas", "replcas")).err().unwrap();
    let shown = "\n  7 |   replcas: 1\n    |   ^^^^^^^";
    assert!(problem.ends_with(shown), "{problem}");
}

#[test]
fn long_snippet_is_cropped() {
    let filler = "x".repeat(1_000_000);
    let problem = load_text(&format!("{{apiVersion: dray/v1, {filler}: 1}}")).err().unwrap();
    assert!(problem.len() < 2_000, "{}", problem.len());
    let snippet = problem.lines().last().unwrap();
    assert!(snippet.len() < 200, "{snippet}");
}

#[test]
fn multi_document_file_keeps_order_and_line_numbers() {
    let second = GOOD.replace("name: redis", "name: web");
    let text = format!("# head\n{GOOD}---\n---\n# only a comment\n---\n{second}...\n");
    let documents = load_text(&text).unwrap();
    assert_eq!(names(&documents), ["redis", "web"]);

    let problem = load_text(&text.replace("name: web", "name: We_b")).err().unwrap();
    assert!(problem.starts_with("a.yaml:22:3: metadata.name: invalid name \"We_b\""), "{problem}");
    let problem =
        load_text(&format!("{GOOD}---\n{}", second.replace("replicas", "replica"))).err().unwrap();
    assert!(problem.starts_with("a.yaml:21:3: spec.replica: unknown field"), "{problem}");
}

#[test]
fn reports_errors_from_all_files() {
    let bad = GOOD.replace("replicas: 1", "replicas: x").replace("name: redis", "name: web");
    let worse = GOOD.replace("redis:7", "\"\"").replace("name: redis", "name: Web");
    let problem =
        load_files(&[("a.yaml", &bad), ("b.yml", GOOD), ("c.json", &worse)], &["."]).err().unwrap();
    let firsts: Vec<&str> =
        problem.lines().filter(|line| line.contains(": spec") || line.contains(": meta")).collect();
    assert_eq!(firsts.len(), 3, "{problem}");
    assert!(problem.ends_with("3 problems; nothing was changed"), "{problem}");
}

#[test]
fn rejects_duplicate_workload_name() {
    let problem =
        load_files(&[("a.yaml", GOOD), ("b.yaml", GOOD)], &["a.yaml", "b.yaml"]).err().unwrap();
    let expected = "b.yaml:4:3: metadata.name: \"redis\" is already defined at a.yaml:4";
    assert!(problem.starts_with(expected), "{problem}");
}

#[test]
fn directory_is_read_alphabetically() {
    let named = |name: &str| GOOD.replace("name: redis", &format!("name: {name}"));
    let b = named("b");
    let a = named("a");
    let j = named("j");
    let json =
        serde_json::to_string(&Json::of(load_text(&j).unwrap()[0].workload().unwrap())).unwrap();

    let files = [
        ("2.yml", b.as_str()),
        ("1.yaml", a.as_str()),
        ("3.json", json.as_str()),
        ("notes.txt", "not a manifest"),
        ("sub/4.yaml", "not read"),
    ];
    assert_eq!(names(&load_files(&files, &["."]).unwrap()), ["a", "b", "j"]);
    let problem = load_files(&[("x.txt", "")], &["."]).err().unwrap();
    assert!(problem.contains("contains no *.yaml, *.yml or *.json"), "{problem}");
}

#[test]
fn reports_empty_and_unreadable_files() {
    assert!(load_text("").err().unwrap().contains("a.yaml: no manifests found"));
    assert!(load_text("# nothing\n---\n---\n").err().unwrap().contains("no manifests found"));
    let problem = load_files(&[], &["none.yaml"]).err().unwrap();
    assert!(problem.starts_with("none.yaml: failed to open file: No such file"), "{problem}");

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    std::fs::write(&path, [b'a', b'\n', b'b', 0xff]).unwrap();

    let problem = load(&[path.display().to_string()], &Default::default(), &Default::default())
        .err()
        .unwrap()
        .to_string();
    assert!(problem.ends_with("a.yaml:2: invalid UTF-8"), "{problem}");
}

#[test]
fn rejects_oversized_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    std::fs::File::create(&path).unwrap().set_len(100 << 30).unwrap();

    let problem = load(&[path.display().to_string()], &Default::default(), &Default::default())
        .err()
        .unwrap()
        .to_string();
    assert!(problem.ends_with("file exceeds the manifest size limit of 4 MiB"), "{problem}");
}

#[test]
fn server_side_errors_get_positions() {
    let documents = load_text(GOOD).unwrap();
    for (field, line) in [
        ("spec.template.containers[0].image", "a.yaml:11:9"),
        ("spec.template.containers[0].resources.requests.cpu", "a.yaml:12:9"),
        ("spec.onNodeLoss", "a.yaml:5:1"),
        ("elsewhere", "a.yaml:1:1"),
    ] {
        let problem = documents[0].problem(field, "is bad").to_string();
        assert!(problem.contains(&format!("{line}: {field}: is bad")), "{problem}");
    }
}

#[test]
fn own_namespace_overrides_the_context_but_must_agree_with_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    let own = GOOD.replace("name: redis\n", "name: redis\n  namespace: blog\n");
    let namespace = "apiVersion: dray/v1\nkind: Namespace\nmetadata: {name: blog}\n";
    std::fs::write(&path, [own.as_str(), GOOD, namespace].join("---\n")).unwrap();

    let load_in =
        |connection| load(&[path.display().to_string()], &Default::default(), &connection);
    let context = Connection { default_namespace: Some("shop".into()), ..Default::default() };
    assert_eq!(names(&load_in(context).unwrap().all), ["blog", "redis.blog", "redis.shop"]);

    let flag = Connection { namespace: Some("shop".into()), ..Default::default() };
    let problem = load_in(flag).err().unwrap().to_string();
    assert!(problem.contains("a.yaml:5:") && problem.contains("metadata.namespace"), "{problem}");
}

#[test]
fn examples_are_valid() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    load(&[examples.display().to_string()], &Default::default(), &Default::default()).unwrap();
}

#[test]
fn secret_is_never_quoted() {
    let text = "apiVersion: dray/v1\nkind: Secret\nmetadata: {name: a}\ndta: {a: hunter2}\n";
    let message = load_text(text).err().unwrap();
    assert!(
        message.starts_with("a.yaml:4:1: dta: unknown field") && !message.contains("hunter2"),
        "{message}"
    );
}
