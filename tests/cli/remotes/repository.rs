//! A bare git repository, and a reader for its encrypted files that shares no code with the
//! library.

use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use aead_stream::{NewStream, StreamBE32, StreamPrimitive};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{KeyInit, Payload};
use flate2::read::GzDecoder;

pub struct Repository(pub PathBuf);

impl Repository {
    pub fn create(directory: &Path, name: &str) -> Self {
        let repository = Self(directory.join(format!("{name}.git")));
        repository.git("init --bare");
        repository.git("config receive.fsckObjects true");
        repository.git("config receive.autoGc false");
        repository
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.0.display())
    }

    fn bytes(&self, line: &str) -> Vec<u8> {
        let mut git = Command::new("git");
        git.args(line.split_whitespace())
            .env("GIT_DIR", &self.0)
            .env("GIT_CONFIG_GLOBAL", "/dev/null");
        let output = git.output().unwrap();
        assert!(output.status.success(), "git {line}: {output:?}");
        output.stdout
    }

    pub fn git(&self, line: &str) -> String {
        String::from_utf8(self.bytes(line)).unwrap().trim().into()
    }

    pub fn refs(&self) -> String {
        self.git("for-each-ref --format=%(refname)")
    }

    pub fn set_hook(&self, name: &str, script: &str) {
        // A shell writes the file. Other threads fork, and would keep it busy.
        let path = self.0.join("hooks").join(name);
        fs::create_dir_all(self.0.join("hooks")).unwrap();
        let write = r#"printf '#!/bin/sh\n%s\n' "$0" > "$1""#;
        assert!(
            Command::new("sh")
                .args(["-c", write, script])
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    /// The id, type and uncompressed size of every stored object.
    fn objects(&self) -> Vec<(String, String, u64)> {
        let parse = |line: &str| {
            let fields: Vec<_> = line.split(' ').collect();
            (
                fields[0].into(),
                fields[1].into(),
                fields[2].parse().unwrap(),
            )
        };
        self.git("cat-file --batch-all-objects --batch-check")
            .lines()
            .map(parse)
            .collect()
    }

    pub fn reachable(&self) -> Vec<(String, String, u64)> {
        let ids = self.git("rev-list --objects --all");
        let mut objects = self.objects();
        objects.retain(|(id, ..)| ids.contains(id));
        objects
    }

    /// The decrypted content of all reachable objects. Fails if a file needs another key.
    pub fn plaintext(&self, keys: &[[u8; 32]]) -> String {
        self.read(self.reachable(), keys)
    }

    pub fn plaintext_with_garbage(&self, keys: &[[u8; 32]]) -> String {
        self.read(self.objects(), keys)
    }

    fn read(&self, objects: Vec<(String, String, u64)>, keys: &[[u8; 32]]) -> String {
        let mut text = String::new();
        for (id, kind, size) in objects {
            let mut bytes = self.bytes(&format!("cat-file -p {id}"));
            if kind == "blob" && size > 0 {
                bytes = keys
                    .iter()
                    .find_map(|key| decrypt(&bytes, key))
                    .expect("a key fits");
            }
            text += &String::from_utf8_lossy(&bytes);
        }
        text
    }
}

pub fn decrypt(file: &[u8], cluster_key: &[u8; 32]) -> Option<Vec<u8>> {
    let (header, body) = file.split_at(41);
    let key = blake3::derive_key("consilience 1 exchange: files", cluster_key);
    let nonce = header[22..].try_into().unwrap();
    let stream = StreamBE32::from_aead(XChaCha20Poly1305::new(&key.into()), nonce);

    let mut compressed = Vec::new();
    let mut blocks = (0..).zip(body.chunks(64 * 1024 + 16)).peekable();
    while let Some((number, msg)) = blocks.next() {
        let is_last = blocks.peek().is_none();
        compressed.extend(
            stream
                .decrypt(number, is_last, Payload { msg, aad: header })
                .ok()?,
        );
    }
    let mut content = Vec::new();
    GzDecoder::new(&compressed[..])
        .read_to_end(&mut content)
        .unwrap();
    Some(content)
}

/// Reads the current key of a personal or shared store.
pub fn cluster_key(store: &Path) -> [u8; 32] {
    let text = fs::read_to_string(store.join("cluster.key")).unwrap();
    if let Ok(key) = blake3::Hash::from_hex(text.trim()) {
        return key.into();
    }

    let key = crate::json(&text);
    let mut hasher = blake3::Hasher::new_derive_key("consilience 2 shared cluster key");
    hasher.update(
        blake3::Hash::from_hex(key["secret"].as_str().unwrap())
            .unwrap()
            .as_bytes(),
    );
    for rotation in key["rotations"].as_object().unwrap().keys() {
        hasher.update(&u128::from_str_radix(rotation, 16).unwrap().to_le_bytes());
    }
    hasher.finalize().into()
}
