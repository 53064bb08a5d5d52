//! Runs NSQ's own programs, if they are on `PATH` or in `NSQ_BIN_DIR`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use raftlookupd_test_kit::skip::skip;

use super::certificates::CertificateFiles;
use super::{KillOnDrop, free_port, http, wait_until};

/// Finds a program, or prints that the test is skipped.
pub fn find_program(program: &str) -> Option<PathBuf> {
    let bin_dir = std::env::var_os("NSQ_BIN_DIR").map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = bin_dir
        .into_iter()
        .chain(std::env::split_paths(&path))
        .map(|dir| dir.join(program))
        .find(|file| file.is_file());
    if found.is_none() {
        skip("install NSQ 1.3.0, on PATH or in NSQ_BIN_DIR");
    }
    found
}

/// A real nsqd, nsqlookupd or nsqadmin, which is killed when dropped.
pub struct NsqProcess {
    _process: KillOnDrop,
    /// 0 for nsqadmin.
    pub tcp_port: u16,
    pub http_port: u16,
}

impl NsqProcess {
    /// Starts an nsqd that registers at these ports.
    pub fn nsqd(program: &Path, dir: &Path, lookupd_ports: &[u16]) -> NsqProcess {
        let data_path = format!("--data-path={}", dir.display());
        let lookupds = lookupd_ports
            .iter()
            .map(|port| format!("--lookupd-tcp-address=127.0.0.1:{port}"));
        NsqProcess::start(program, std::iter::once(data_path).chain(lookupds))
    }

    /// Starts an nsqd that has the topic `orders`, and requires TLS with a client certificate from `ca`.
    pub fn tls_nsqd(
        program: &Path,
        dir: &Path,
        lookupd_port: u16,
        ca: &Path,
        identity: &CertificateFiles,
    ) -> NsqProcess {
        std::fs::write(dir.join("nsqd.dat"), r#"{"topics":[{"name":"orders"}]}"#).unwrap();
        let flags = [
            format!("--data-path={}", dir.display()),
            format!("--lookupd-tcp-address=127.0.0.1:{lookupd_port}"),
            format!("--https-address=127.0.0.1:{}", free_port()),
            "--tls-required=true".into(),
            "--tls-client-auth-policy=require-verify".into(),
            format!("--tls-root-ca-file={}", ca.display()),
        ];
        NsqProcess::start(
            program,
            flags.into_iter().chain(identity.client_tls_flags()),
        )
    }

    /// Starts an nsqadmin for these lookupds.
    pub fn nsqadmin(program: &Path, lookupd_http_ports: &[u16]) -> NsqProcess {
        NsqProcess::spawn(program, 0, free_port(), lookupd_flags(lookupd_http_ports))
    }

    pub fn start(program: &Path, flags: impl IntoIterator<Item = String>) -> NsqProcess {
        NsqProcess::start_at(program, (free_port(), free_port()), flags)
    }

    /// Starts a program at the given TCP and HTTP ports.
    pub fn start_at(
        program: &Path,
        (tcp, http): (u16, u16),
        flags: impl IntoIterator<Item = String>,
    ) -> NsqProcess {
        let base_flags = [
            format!("--tcp-address=127.0.0.1:{tcp}"),
            "--broadcast-address=127.0.0.1".to_string(),
        ];
        NsqProcess::spawn(program, tcp, http, base_flags.into_iter().chain(flags))
    }

    fn spawn(
        program: &Path,
        tcp: u16,
        http: u16,
        flags: impl IntoIterator<Item = String>,
    ) -> NsqProcess {
        let process = Command::new(program)
            .arg(format!("--http-address=127.0.0.1:{http}"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let nsq_process = NsqProcess {
            _process: KillOnDrop(process),
            tcp_port: tcp,
            http_port: http,
        };
        wait_until("it answers", || {
            // An nsqd that requires TLS refuses plain HTTP.
            http::request(http, "GET", "/ping")
                .is_some_and(|response| matches!(response.status, 200 | 403))
        });
        nsq_process
    }

    pub fn post(&self, target: &str) {
        let response = http::request(self.http_port, "POST", target).unwrap();
        assert_eq!(response.status, 200, "{target}: {}", response.body);
    }

    /// Returns what an nsqd reports about a topic; null if it lacks the topic.
    pub fn topic_stats(&self, topic: &str) -> serde_json::Value {
        let target = format!("/stats?format=json&topic={topic}");
        let response = http::request(self.http_port, "GET", &target).unwrap();
        response.json()["topics"][0].clone()
    }

    /// An nsqd's present list of lookupds.
    pub fn lookupds(&self) -> Vec<String> {
        let response = http::request(self.http_port, "GET", "/config/nsqlookupd_tcp_addresses");
        serde_json::from_str(&response.unwrap().body).unwrap()
    }

    pub fn create_channel(&self, topic: &str, channel: &str) {
        self.post(&format!("/topic/create?topic={topic}"));
        self.post(&format!("/channel/create?topic={topic}&channel={channel}"));
    }
}

/// Returns the lookupd flags for consumers and nsqadmin.
pub fn lookupd_flags(http_ports: &[u16]) -> Vec<String> {
    let flag = |port: &u16| format!("--lookupd-http-address=127.0.0.1:{port}");
    http_ports.iter().map(flag).collect()
}

/// Publishes a message to an nsqd.
pub fn publish(nsqd: &NsqProcess, topic: &str, message: &str) {
    let target = format!("/pub?topic={topic}");
    let response = http::request_with_body(nsqd.http_port, "POST", &target, message);
    assert_eq!(response.unwrap().status, 200);
}
