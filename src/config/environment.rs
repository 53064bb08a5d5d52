//! Reads flags from environment variables: `--data-path` from `RAFTLOOKUPD_DATA_PATH`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use crate::config::flags::{canonical_setting, declared_flags, env_var_name, type_name};
use crate::config::{SourceSettings, Warning};
use crate::error::{Error, Result};
use crate::text::secret_path::show_value;
use crate::text::suggestion::closest_match;

/// The prefix of all variables.
const VAR_PREFIX: &str = "RAFTLOOKUPD_";

/// The token that commands send to a cluster.
pub(crate) const TOKEN_VAR: &str = "RAFTLOOKUPD_TOKEN";

// The defaults of the commands' flags with the same names.
pub(crate) const ENDPOINTS_VAR: &str = "RAFTLOOKUPD_ENDPOINTS";
pub(crate) const TOKEN_FILE_VAR: &str = "RAFTLOOKUPD_TOKEN_FILE";
pub(crate) const CA_FILE_VAR: &str = "RAFTLOOKUPD_CA_FILE";
pub(crate) const CERT_FILE_VAR: &str = "RAFTLOOKUPD_CERT_FILE";
pub(crate) const KEY_FILE_VAR: &str = "RAFTLOOKUPD_KEY_FILE";
pub(crate) const NSQD_CA_FILE_VAR: &str = "RAFTLOOKUPD_NSQD_CA_FILE";
pub(crate) const NSQD_CERT_FILE_VAR: &str = "RAFTLOOKUPD_NSQD_CERT_FILE";
pub(crate) const NSQD_KEY_FILE_VAR: &str = "RAFTLOOKUPD_NSQD_KEY_FILE";

/// Members ignore the variables of commands, since commands may run in the same container.
const COMMAND_VARS: [&str; 9] = [
    TOKEN_VAR,
    ENDPOINTS_VAR,
    TOKEN_FILE_VAR,
    CA_FILE_VAR,
    CERT_FILE_VAR,
    KEY_FILE_VAR,
    NSQD_CA_FILE_VAR,
    NSQD_CERT_FILE_VAR,
    NSQD_KEY_FILE_VAR,
];

/// If this variable is empty by mistake, the member forms a cluster of one.
const INITIAL_CLUSTER_VAR: &str = "RAFTLOOKUPD_INITIAL_CLUSTER";

/// Reads the variables with our prefix. Empty ones are ignored with a warning, because compose
/// files create them for missing values. Unknown ones are ignored with a warning as well, except
/// for those that Kubernetes sets in every container if a service has our name.
pub(super) fn read(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<SourceSettings> {
    let flags = declared_flags();
    let flags_by_variable: BTreeMap<String, (&str, bool)> = flags
        .iter()
        .filter_map(|flag| {
            let name = flag.get_long()?;
            Some((env_var_name(name), (name, type_name(flag) == "bool")))
        })
        .collect();
    let mut environment = SourceSettings::default();
    let ours = variables.into_iter().filter_map(|(variable, value)| {
        let variable = variable.into_string().ok()?;
        let is_ours = variable.starts_with(VAR_PREFIX) && !COMMAND_VARS.contains(&&*variable);
        is_ours.then_some((variable, value))
    });
    for (variable, value) in ours {
        let Some((name, is_bool)) = flags_by_variable.get(&variable) else {
            if !is_kubernetes_service_variable(&variable, &value.to_string_lossy()) {
                let warning = unknown_variable_warning(&variable, flags_by_variable.keys());
                environment.warnings.push(Warning::Mistake(warning));
            }
            continue;
        };
        if value.is_empty() {
            let hint = if variable == INITIAL_CLUSTER_VAR {
                "; for more than one member, list them as name=host:port,..."
            } else {
                ""
            };
            let warning = format!("ignoring {variable}: it is empty{hint}");
            environment.warnings.push(Warning::Notice(warning));
            continue;
        }
        // Boolean flags such as `--version` are not settings.
        if *is_bool {
            continue;
        }
        let value = value.into_string().map_err(|value| {
            let value = show_value(name, &value);
            Error::Usage(format!(
                "invalid value {value:?} for {variable}: it is not UTF-8"
            ))
        })?;
        environment.settings.push(canonical_setting(name, &value));
    }
    Ok(environment)
}

/// The warning about a variable that matches no flag.
fn unknown_variable_warning<'a>(variable: &str, known: impl Iterator<Item = &'a String>) -> String {
    let known: BTreeSet<String> = known.map(|name| name.to_lowercase()).collect();
    let hint = match closest_match(&variable.to_lowercase(), known.iter().map(String::as_str)) {
        Some(suggestion) => format!("did you mean {}?", suggestion.to_uppercase()),
        None => "each flag in --help has a corresponding variable".into(),
    };
    format!("ignoring unknown variable {variable}: {hint}")
}

/// Whether Kubernetes sets this variable for a service whose name begins with ours, like
/// `RAFTLOOKUPD_PORT_4160_TCP` or `RAFTLOOKUPD_0_SERVICE_HOST`.
fn is_kubernetes_service_variable(variable: &str, value: &str) -> bool {
    let is_protocol = |word: &str| matches!(word, "TCP" | "UDP" | "SCTP");
    let parts: Vec<&str> = variable.split('_').collect();
    match parts.as_slice() {
        [.., "SERVICE", "HOST" | "PORT"] => true,
        [.., "PORT", port, protocol] | [.., "PORT", port, protocol, "PROTO" | "PORT" | "ADDR"] => {
            port.parse::<u16>().is_ok() && is_protocol(protocol)
        }
        [.., "PORT"] => value.contains("://"),
        // A named port.
        _ => variable.contains("_SERVICE_PORT_"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_read(variables: &[(&str, &str)]) -> Result<SourceSettings> {
        read(variables.iter().map(|&(k, v)| (k.into(), v.into())))
    }

    #[test]
    fn variables_are_converted_to_flags() {
        let environment = try_read(&[
            ("HOME", "/root"),
            ("RAFTLOOKUPD_DATA_PATH", "/data"),
            ("RAFTLOOKUPD_TCP_ADDRESS", ":1"),
            ("RAFTLOOKUPD_NAME", ""),
            ("RAFTLOOKUPD_VERSION", "true"),
            ("RAFTLOOKUPD_TOKEN", "rlk_1"),
            ("RAFTLOOKUPD_CA_FILE", "ca.crt"),
        ])
        .unwrap();
        let SourceSettings {
            settings, warnings, ..
        } = environment;
        assert_eq!(settings, ["--data-path=/data", "--tcp-address=:1"]);
        assert_eq!(
            warnings,
            [Warning::Notice(
                "ignoring RAFTLOOKUPD_NAME: it is empty".into()
            )]
        );
    }

    #[test]
    fn misspelt_variables_cause_a_warning() {
        for (variable, hint) in [
            (
                "INITAL_CLUSTER",
                "did you mean RAFTLOOKUPD_INITIAL_CLUSTER?",
            ),
            ("HTTP", "did you mean RAFTLOOKUPD_HTTP_ADDRESS?"),
            ("DATAPATH", "did you mean RAFTLOOKUPD_DATA_PATH?"),
            ("TCP_ADDRES", "did you mean RAFTLOOKUPD_TCP_ADDRESS?"),
            ("SEEDS", "each flag in --help has a corresponding variable"),
        ] {
            let variable = format!("RAFTLOOKUPD_{variable}");
            let warnings = try_read(&[(&variable, "x")]).unwrap().warnings;
            let expected = format!("ignoring unknown variable {variable}: {hint}");
            assert_eq!(warnings, [Warning::Mistake(expected)]);
        }
        let empty = try_read(&[("RAFTLOOKUPD_INITIAL_CLUSTER", "")]).unwrap();
        assert_eq!(empty.settings, [""; 0]);
        assert!(
            empty.warnings[0]
                .text()
                .contains("INITIAL_CLUSTER: it is empty; for more than one")
        );
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let of_services = [
            "RAFTLOOKUPD_PORT",
            "RAFTLOOKUPD_SERVICE_HOST",
            "RAFTLOOKUPD_SERVICE_PORT",
            "RAFTLOOKUPD_SERVICE_PORT_HTTP",
            "RAFTLOOKUPD_PORT_4160_TCP",
            "RAFTLOOKUPD_PEERS_PORT_4162_TCP_ADDR",
            "RAFTLOOKUPD_0_PORT_4160_UDP_PROTO",
        ];
        let environment = try_read(&of_services.map(|variable| (variable, "tcp://10.0.0.1:4160")));
        assert_eq!(environment.unwrap(), SourceSettings::default());
    }

    #[test]
    fn non_utf8_variables_are_refused() {
        use std::os::unix::ffi::OsStringExt;
        let path = OsString::from_vec(b"/data/caf\xe9".to_vec());
        let error = read([("RAFTLOOKUPD_DATA_PATH".into(), path)]).unwrap_err();
        let expected = "for RAFTLOOKUPD_DATA_PATH: it is not UTF-8";
        assert!(error.to_string().ends_with(expected), "{error}");
    }
}
