//! Copies a folder from the command line, for measurements: `scripts/bench backup` compares it with
//! `restic`.
//!
//! ```text
//! copies REPOSITORY copy FOLDER SPOOL        the repository is made if it is not there
//! copies REPOSITORY restore FOLDER           the newest copy, into a new folder
//! copies REPOSITORY check                    the newest copy
//! copies REPOSITORY password                 for `restic`
//! ```

use disco_copies::{
    CopyOptions, FolderStorage, RepositorySecret, check, copy, create, restore, snapshots,
};
use std::{env, error::Error, time::Duration};

/// This secret is public, so use it only for measurements.
const SECRET: RepositorySecret = RepositorySecret([0; 32]);

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let [repository, work @ ..] = &*args else {
        return Err("usage: copies REPOSITORY copy|restore|check|password ...".into());
    };
    let mut place = FolderStorage(repository.into());
    let mut newest = || {
        snapshots(&mut place, &SECRET)?
            .pop()
            .ok_or_else(|| Box::<dyn Error>::from("there is no copy"))
    };
    match work {
        ["copy", folder, spool] => {
            create(&mut place, &SECRET)?;
            let options = CopyOptions {
                spool: spool.into(),
                spool_bytes_max: 1 << 30,
                host: "bench".to_owned(),
                tags: Vec::new(),
                skip: Vec::new(),
                only: None,
                pause_max: Duration::from_secs(10),
                parent: None,
            };
            println!(
                "{:?}",
                copy(&mut place, &SECRET, &[("data", folder.as_ref())], &options, &mut |_| Ok(()))?
            );
        }
        ["restore", folder] => {
            let newest = newest()?;
            println!("{:?}", restore(&mut place, &SECRET, &newest.id, "data", folder.as_ref())?);
        }
        ["check"] => {
            let newest = newest()?;
            println!("{:?}", check(&mut place, &SECRET, &newest.id)?);
        }
        ["password"] => println!("{}", SECRET.password()),
        _ => return Err(format!("cannot understand {work:?}").into()),
    }
    Ok(())
}
