//! Parses the command line of `discod install`, and turns it into the device's configuration.

use super::Failure;
use crate::daemon::config::{Config, Invocation};
use disco_pki::JoinToken;
use disco_provider::unit::{self, Table};
use lexopt::{Arg, Parser, ValueExt as _};
use std::{collections::BTreeMap, ffi::OsString, path::PathBuf};

pub(super) const HELP: &str = "\
discod install: make this machine a device of a cluster

usage: discod install --server NAME[:PORT] --token TOKEN [--name NAME] [--labels KEY=VALUE,…] [--root FOLDER]

  --server NAME[:PORT]    the server's DNS name or address (default port: 5080)
  --token TOKEN           from `disco token create --role device`
  --name NAME             the device's name (default: the host name; on a card, followed by a unique suffix)
  --labels KEY=VALUE,…    values for the labels that the token leaves open
  --root FOLDER           prepare the SD card that is mounted there; each copy of it joins at its first boot

The command must run as root, and can be repeated. It exits with 1 if the device has not joined within a minute.
Without --root, it warns if this machine cannot run containers, and refuses one that keeps /var/lib/disco in memory.";

pub(super) struct Options {
    /// `host:port`
    pub server: String,
    pub token: String,
    name: Option<String>,
    labels: BTreeMap<String, String>,
    pub root: Option<PathBuf>,
}

impl Options {
    /// Returns `None` if the user asks for help.
    pub(super) fn parse(
        arguments: impl Iterator<Item = OsString>,
    ) -> Result<Option<Options>, Failure> {
        let usage = |what: String| Failure::new(what, "`discod install --help` lists the flags");
        let Some(mut flags) = flags(arguments).map_err(|error| usage(error.to_string()))? else {
            return Ok(None);
        };
        let mut required =
            |flag: &str| flags.remove(flag).ok_or_else(|| usage(format!("`--{flag}` is missing")));
        let (server, token) = (required("server")?, required("token")?);
        let root = flags.remove("root").map(PathBuf::from);

        let server = disco_model::cluster::seeds::seed_address(&server).ok_or_else(|| {
            Failure::new(
                "`--server` is not a DNS name or an address",
                "write it like fleet.example.org, 203.0.113.7:5080 or [2001:db8::7]",
            )
        })?;
        // The token is not shown, because even a part of it is a secret.
        let is_plain = token.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        if !is_plain || token.parse::<JoinToken>().is_err() {
            return Err(Failure::new(
                "`--token` is not a join token",
                "copy all of it from `disco token create --role device`; it begins with DISCO1-",
            ));
        }

        // The remaining flags are settings of the daemon, so let it check them.
        let settings = flags.iter().map(|(flag, value)| format!("--{flag}={value}").into());
        let config = *checked(settings)?;
        Ok(Some(Options { server, token, name: config.name, labels: config.labels, root }))
    }

    /// Returns the text of disco.toml. Settings that the user has added to the `existing` file stay.
    /// The name and the labels change only if the device `will_join`.
    pub(super) fn config(
        &self,
        existing: Option<&str>,
        will_join: bool,
        default_name: Option<String>,
    ) -> Result<String, Failure> {
        let mut table: Table = existing.unwrap_or_default().parse().map_err(|_| {
            Failure::new(format!("{} is not TOML", unit::CONFIG), "correct the file, or delete it")
        })?;
        table.insert("data_dir".into(), unit::DATA_DIR.into());
        table.insert("seeds".into(), vec![self.server.clone()].into());
        if !will_join {
            return Ok(table.to_string());
        }

        let is_valid = |name: &String| checked([format!("--name={name}").into()]).is_ok();
        match self.name.clone().or(default_name.filter(is_valid)) {
            Some(name) => table.insert("name".into(), name.into()),
            None => table.remove("name"),
        };
        table.insert("labels".into(), self.labels.clone().into());
        Ok(table.to_string())
    }
}

/// Returns the value of each flag, or `None` if the user asks for help.
fn flags(
    arguments: impl Iterator<Item = OsString>,
) -> Result<Option<BTreeMap<String, String>>, lexopt::Error> {
    let mut parser = Parser::from_args(arguments);
    let mut flags = BTreeMap::new();
    while let Some(argument) = parser.next()? {
        let flag = match argument {
            Arg::Short('h') | Arg::Long("help") => return Ok(None),
            Arg::Long(flag @ ("server" | "token" | "name" | "labels" | "root")) => flag.to_owned(),
            // Do not show the value, which may be the token.
            Arg::Value(_) => return Err("each value needs a flag before it".into()),
            other => return Err(other.unexpected()),
        };
        if flags.insert(flag.clone(), parser.value()?.string()?).is_some() {
            return Err(format!("`--{flag}` is given twice").into());
        }
    }
    Ok(Some(flags))
}

/// Parses flags of the daemon.
fn checked(flags: impl IntoIterator<Item = OsString>) -> Result<Box<Config>, Failure> {
    let data_dir = OsString::from(format!("--data-dir={}", unit::DATA_DIR));
    match Config::parse(flags.into_iter().chain([data_dir]), |_| None) {
        Ok(Invocation::Run(config)) => Ok(config),
        Ok(_) => unreachable!("only settings are passed"),
        Err(error) => Err(Failure::new(error.to_string(), error.hint().unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        let token = format!("DISCO1-{}-{}", "ab".repeat(32), "cd".repeat(16));
        let line = line.replace("TOKEN", &token);
        let options = Options::parse(line.split(' ').map(OsString::from));
        options.map(|options| options.expect("no help")).map_err(|failure| failure.what)
    }

    #[test]
    fn bad_input_is_named_without_the_token() {
        for (line, expected) in [
            ("--token TOKEN", "`--server` is missing"),
            ("--server https://a.example --token TOKEN", "`--server` is not"),
            ("--server a --token TOKEN\nreboot", "not a join token"),
            ("--server a TOKEN", "needs a flag"),
            ("--server a --token TOKEN --name a/b", "--name"),
            ("--server a --token TOKEN --labels site", "--labels"),
        ] {
            let error = parse(line).err().expect(line);
            assert!(error.contains(expected) && !error.contains("cdcd"), "{line}: {error}");
        }
    }

    #[test]
    fn a_repeated_installation_keeps_the_name_and_other_settings() {
        let config = |line: &str, existing: Option<&str>| {
            let options = parse(line).expect(line);
            options.config(existing, existing.is_none(), None).ok().expect("the file is TOML")
        };
        let first = config("--server a --token TOKEN --name shop1", None);
        assert!(first.contains("a:5080") && !first.contains("DISCO1"), "{first}");
        let edited = format!("log = \"debug\"\n{first}");
        let second = config("--server b:1 --token TOKEN --name shop2", Some(&edited));
        assert_eq!(second.parse::<Table>(), edited.replace("a:5080", "b:1").parse());
    }
}
