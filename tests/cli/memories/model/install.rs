//! Installing, showing and removing a model.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;

use super::tiny::{self, Files};
use super::{User, default_model, entries, fails_with, succeeds};

/// Starts a mock of Hugging Face, and returns its URL. `respond` maps the path of a request to the
/// raw response.
fn hub(respond: impl Fn(&str) -> Vec<u8> + Send + 'static) -> String {
    raw_hub(move |head| respond(head[0].split(' ').nth(1).unwrap()))
}

/// Like [`hub`], but passes the request line and the headers.
fn raw_hub(mut respond: impl FnMut(&[String]) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            // The client hangs up on a response that is too large.
            let _ = stream.write_all(&respond(&head));
        }
    });
    url
}

fn response(status: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

/// Answers with the file that `path` ends in.
fn file_response(files: &Files, path: &str) -> Vec<u8> {
    match files.iter().find(|(name, _)| path.ends_with(*name)) {
        Some((_, content)) => response("200 OK", content.len(), content),
        None => response("404 Not Found", 0, b""),
    }
}

fn download(user: &User, endpoint: &str, name: &[&str]) -> Command {
    let mut command = user.command(&["install"]);
    command.args(name).env("HF_ENDPOINT", endpoint);
    command
}

/// Checks that an installation fails, and leaves the previous model and nothing else.
fn changes_nothing(user: &User, command: &mut Command, code: i32, problem: &str) {
    let state = || (user.status(), entries(&user.path("models"), ""));
    let before = state();
    fails_with(command, code, problem);
    assert_eq!(state(), before);
}

#[test]
fn a_model_is_installed_replaced_and_removed_without_touching_other_files() {
    let user = User::new();
    assert!(succeeds(&mut user.command(&[])).contains("no model is installed"));
    assert!(succeeds(&mut user.command(&["remove"])).contains("no model is installed"));
    assert!(!user.path("models").exists());

    let own = user.path("models/model-of-mine");
    fs::create_dir_all(&own).unwrap();
    user.install(&tiny::repository(tiny::WORDS));
    assert_eq!(user.status()["dimensions"], tiny::WORDS.len());
    user.install(&tiny::repository(&["cat", "revenue"]));
    assert!(succeeds(&mut user.command(&[])).contains("dimensions  2\n"));
    assert_eq!(entries(&user.path("models"), "model-").len(), 2);

    assert!(succeeds(&mut user.command(&["remove"])).contains("removed"));
    assert_eq!(user.status()["installed"], false);
    assert_eq!(entries(&user.path("models"), "model-"), [own]);
    assert!(user.path("copy/onnx/model.onnx").exists() && !user.path("store").exists());
}

#[cfg(unix)]
#[test]
fn the_default_directory_is_next_to_the_default_store() {
    let user = User::new();
    tiny::write(&tiny::repository(tiny::WORDS), &user.path("copy"));
    let mut command = user.command(&["install", "copy"]);
    command.env_remove("CONSILIENCE_MODEL_DIR");
    succeeds(command.env("XDG_DATA_HOME", user.path("data")));
    assert_eq!(
        entries(&user.path("data"), ""),
        [user.path("data/consilience-model")]
    );
}

#[test]
fn a_download_follows_redirects() {
    let files = tiny::repository(tiny::WORDS);
    let endpoint = hub(move |path| match path.strip_prefix("/a/b/resolve/main/") {
        Some(file) => response(&format!("302 Found\r\nlocation: /cdn/{file}"), 0, b""),
        None => file_response(&files, path),
    });
    let user = User::new();
    succeeds(&mut download(&user, &endpoint, &["a/b"]));
    assert_eq!(user.status()["name"], "a/b");
}

#[test]
fn the_default_model_is_refused_if_its_checksum_differs() {
    let files = tiny::repository(tiny::WORDS);
    let endpoint = hub(move |path| file_response(&files, path));
    let user = User::with_tiny_model();
    for name in [&[][..], &["xenova/ALL-MiniLM-L6-v2"]] {
        let mut command = download(&user, &endpoint, name);
        changes_nothing(&user, &mut command, 1, "wrong checksum");
    }
}

#[test]
fn failed_downloads_keep_the_previous_model() {
    let user = User::with_tiny_model();
    for (answer, code, problem) in [
        (response("200 OK", 9000, b"short"), 3, "transfer ended"),
        (response("200 OK", 2_000_000_000, b""), 1, "larger than"),
        (response("404 Not Found", 0, b""), 1, "found no onnx/"),
        (response("401 Unauthorized", 0, b""), 1, "is not public"),
        (response("503 Busy", 0, b""), 13, "503"),
        (Vec::new(), 13, "cannot download"),
    ] {
        let files = tiny::repository(tiny::WORDS);
        let endpoint = hub(move |path| {
            if path.contains("/onnx/model") {
                answer.clone()
            } else {
                file_response(&files, path)
            }
        });
        let mut command = download(&user, &endpoint, &["a/b"]);
        changes_nothing(&user, &mut command, code, problem);
    }
}

#[test]
fn a_download_without_a_length_is_bounded() {
    let head = b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";
    let endpoint = hub(|_| [&head[..], &vec![b' '; 1_000_000]].concat());
    let user = User::new();
    fails_with(&mut download(&user, &endpoint, &[]), 1, "larger than");
}

#[test]
fn invalid_names_are_refused_before_any_request() {
    let endpoint = hub(|_| response("503 Busy", 0, b""));
    let user = User::new();
    for name in ["missing", "./missing", "a/../b", "a/b?c", "a/.."] {
        let mut command = download(&user, &endpoint, &[name]);
        fails_with(&mut command, 2, "neither a directory nor a model name");
    }
    fails_with(&mut download(&user, "mirror", &[]), 2, "HF_ENDPOINT");
}

#[test]
fn unusable_models_keep_the_previous_model() {
    let user = User::with_tiny_model();
    let with = |name, content: &str| {
        let mut files = tiny::repository(tiny::WORDS);
        files.insert(name, content.into());
        files
    };
    let max_pooling = r#"{"pooling_mode_max_tokens": true}"#;
    for (files, problem) in [
        (with("onnx/model.onnx", "version 1"), "cannot load the ONNX"),
        (with("tokenizer.json", "<html>"), "tokenizer.json"),
        (with("1_Pooling/config.json", max_pooling), "max_tokens"),
        (tiny::repository(&["unrelated"]), "in a trial"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        tiny::write(&files, directory.path());
        let mut command = user.command(&["install"]);
        changes_nothing(&user, command.arg(directory.path()), 1, problem);
    }
}

#[test]
fn a_damaged_model_is_reported_and_can_be_installed_again() {
    let user = User::with_tiny_model();
    let files = entries(&user.path("models"), "model-").remove(0);
    let manifest = user.path("models/consilience-model.json");
    for path in [files.join("model.onnx"), manifest] {
        fs::write(path, "damaged").unwrap();
        fails_with(&mut user.command(&[]), 1, "is damaged");
        user.install(&tiny::repository(tiny::WORDS));
        assert_eq!(user.status()["installed"], true);
    }
}

#[test]
fn one_installation_runs_at_a_time_and_cleans_up_after_an_interrupted_one() {
    let user = User::with_tiny_model();
    let installation = user.models().begin_install().unwrap();
    let staging = installation.network_path().parent().unwrap().to_owned();
    for args in [&["install", "copy"][..], &["remove"]] {
        fails_with(&mut user.command(args), 1, "another process");
    }

    drop(installation);
    fs::create_dir(&staging).unwrap();
    user.install(&tiny::repository(tiny::WORDS));
    assert!(!staging.exists());
}

#[test]
#[ignore = "needs the default model"]
fn the_default_model_matches_its_pinned_checksums() {
    let models = super::ModelDirectory::new(default_model());
    let installed = entries(models.path(), "model-").remove(0);
    let read = |name| fs::read(installed.join(name)).unwrap();
    let files = Files::from([
        ("tokenizer.json", read("tokenizer.json")),
        ("onnx/model_quantized.onnx", read("model.onnx")),
    ]);
    let endpoint = hub(move |path| file_response(&files, path));

    let user = User::new();
    succeeds(&mut download(&user, &endpoint, &[]));
    assert_eq!(user.status()["name"], "Xenova/all-MiniLM-L6-v2");
    assert_eq!(user.status()["dimensions"], 384);
}

#[test]
fn a_download_sends_the_token_waits_for_a_busy_server_and_resumes() {
    let files = tiny::repository(tiny::WORDS);
    let mut is_busy = true;
    let endpoint = raw_hub(move |head| {
        let has = |line: &str| head.iter().any(|other| other == line);
        let network = &files["onnx/model.onnx"];
        if std::mem::take(&mut is_busy) || !has("authorization: Bearer made-up") {
            response("429 Too Many Requests", 0, b"")
        } else if has("range: bytes=99-") {
            response("206 Partial Content", network.len() - 99, &network[99..])
        } else if head[0].contains("onnx/model.onnx") {
            response("200 OK", network.len(), &network[..99])
        } else {
            file_response(&files, head[0].split(' ').nth(1).unwrap())
        }
    });
    let user = User::new();
    succeeds(download(&user, &endpoint, &["a/b"]).env("HF_TOKEN", "made-up"));
}

#[test]
fn a_download_reads_the_wait_from_the_rate_limit_of_the_hub() {
    let head = "429 Too Many Requests\r\nratelimit: \"resolvers\";r=0;t=0";
    let endpoint = raw_hub(move |_| response(head, 0, b""));
    let user = User::new();
    let output = download(&user, &endpoint, &["a/b"]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("try again in 0 s"), "{error}");
}
