//! Creates, stores and uses the fleet key (`model::cluster::fleet`), whose private half only
//! `disco` ever sees.
//!
//! The folder that creates the key keeps it in `.disco/`. `disco backup` also stores it in the
//! cluster, encrypted with the passphrase, so every other folder needs that passphrase to sign.

use crate::{
    cluster::client::{CallError, Client, mismatched},
    commands::{projects::secret, session::ClusterSession},
    folder::{
        context::{Context, read_small},
        files::replace_file,
    },
    terminal::{
        message::{Failure, FailureContext as _},
        out::{Out, now_ms},
        prompt::{ask, hidden},
    },
};
use disco_model::{
    base::codec,
    cluster::{
        admin::PublicKey,
        authority::FleetStatement,
        fleet::{FleetChange, FleetView},
    },
};
use disco_pki::{FleetKey, age};
use proto::{
    v1::{self, read_reply, read_request::Query, write_request::Op},
    wire::refusal::RefusalCode,
};
use std::{
    io::{IsTerminal as _, stdin},
    path::PathBuf,
};

const CANNOT_READ: &str = "cannot read the fleet key";

/// Returns what the cluster has of the fleet key.
pub(super) async fn view(client: &mut Client) -> Result<FleetView, Failure> {
    match client.read(false, Query::Fleet(v1::Done {})).await {
        Ok(read_reply::Result::Fleet(bytes)) => {
            codec::decode(&bytes).map_err(|_| mismatched().failure(CANNOT_READ))
        }
        Ok(_) => Err(mismatched().failure(CANNOT_READ)),
        // A release without devices does not know the question.
        Err(error) if error.is(RefusalCode::Invalid) => Ok(FleetView::default()),
        Err(error) => Err(error.failure(CANNOT_READ)),
    }
}

/// Makes sure that the cluster has a fleet key for the devices that are about to enrol. Says so if
/// no backup has the key yet.
pub(super) async fn ensure(session: &mut ClusterSession) -> Result<(), Failure> {
    let view = view(&mut session.client).await?;
    if view.sealed_key.is_some() {
        return Ok(());
    }

    let mut key = in_folder(&session.context, &view)?;
    // A key that no device trusts yet is replaced if it is out of reach, because it may be lost.
    if key.is_none() && (view.key.is_none() || view.devices == 0) {
        let new = FleetKey::generate();
        session.context.create_state_folder()?;
        save(&session.context, &new)?;
        let change = FleetChange::Key { key: new.public(), sealed_key: None };
        if let Err(error) = write(&mut session.client, &change).await {
            if !error.is_unanswered() {
                let _ = std::fs::remove_file(path(&session.context, &new.public()));
            }
            return Err(error.failure("cannot create the fleet key"));
        }
        key = Some(new);
    }
    let place = match key {
        Some(key) => path(&session.context, &key.public()).display().to_string(),
        None => "the folder that has created it".into(),
    };
    session.out.say(format!(
        "the fleet key, without which devices accept no new CA and no restored cluster, is only in \
         {place}; `disco backup` there encrypts it and stores it in the cluster"
    ));
    Ok(())
}

/// Encrypts the fleet key with the new `passphrase` of the backups, and stores it in the cluster.
///
/// A cluster without devices gets a key too. Later, when its first device enrols, the passphrase is
/// not at hand, and the nightly backups would lack the key.
pub(super) async fn store(
    client: &mut Client,
    context: &Context,
    out: Out,
    passphrase: &[u8],
) -> Result<(), Failure> {
    let view = view(client).await?;
    // An earlier release has answered, or the cluster is a drill.
    if view.draft.is_none() {
        return Ok(());
    }
    let key = match (in_folder(context, &view)?, &view.sealed_key) {
        (Some(key), _) => key,
        _ if view.key.is_none() || view.devices == 0 => FleetKey::generate(),
        (None, None) => {
            out.say(
                "warning: the backup lacks the fleet key, without which a restored cluster cannot \
                 take the devices over; run `disco backup` in the folder that has created the key",
            );
            return Ok(());
        }
        (None, Some(sealed)) if unseal(sealed, passphrase).await.is_some() => return Ok(()),
        (None, Some(sealed)) => match with_former_passphrase(out, sealed).await? {
            Some(key) => key,
            None => return Ok(()),
        },
    };

    let (text, passphrase) = (key.to_text(), passphrase.to_vec());
    let sealed = smol::unblock(move || age::Key::new(&passphrase, age::WORK).seal(text.as_bytes()));
    let change = FleetChange::Key { key: key.public(), sealed_key: Some(sealed.await.into()) };
    match write(client, &change).await {
        Ok(_) if view.key != Some(key.public()) && context.disco().is_dir() => save(context, &key),
        Ok(_) => Ok(()),
        // The cluster can have no devices until its upgrade is finished.
        Err(error) if error.is(RefusalCode::TooOld) => Ok(()),
        Err(error) => Err(error.failure("cannot store the fleet key")),
    }
}

/// Asks for the passphrase with which the key is `sealed`. Returns `None` if the user has forgotten
/// it, and wants a new one for the backups anyway.
async fn with_former_passphrase(out: Out, sealed: &[u8]) -> Result<Option<FleetKey>, Failure> {
    let refusal = Failure::negative("the passphrase was not changed")
        .because("the fleet key is encrypted with another one")
        .hint("run this on a terminal, or in the folder that has created the fleet key");
    if !stdin().is_terminal() {
        return Err(refusal);
    }
    let former = hidden(out, "the former passphrase, for the fleet key").await?;
    let key = unseal(sealed, &former).await;
    let question = "That passphrase does not open the fleet key. Go on, although `disco ca rotate` \
                    and `disco node take-over` will still need the former one?";
    if key.is_some() || ask(out, false, question).await? { Ok(key) } else { Err(refusal) }
}

/// Returns the fleet key: from the folder, or else from the cluster, with the passphrase.
pub(super) async fn unlock(
    session: &ClusterSession,
    view: &FleetView,
) -> Result<FleetKey, Failure> {
    if let Some(key) = in_folder(&session.context, view)? {
        return Ok(key);
    }
    let failure = Failure::negative(CANNOT_READ);
    let Some(public) = &view.key else { return Err(failure.because("the cluster has none")) };
    let Some(sealed) = &view.sealed_key else {
        return Err(failure.because("`disco backup` has not stored it in the cluster").hint(
            format!(
                "copy it from the folder that has created it to {}",
                path(&session.context, public).display()
            ),
        ));
    };
    let passphrase = secret::passphrase(session.out, "passphrase of the backups").await?;
    if passphrase.is_empty() {
        return Err(failure
            .because("it needs the passphrase of `disco backup`")
            .hint("without a terminal, `disco` reads the passphrase from standard input"));
    }
    let key = unseal(sealed, &passphrase).await.filter(|key| key.public() == *public);
    key.ok_or_else(|| failure.because("the passphrase is wrong"))
}

/// Signs the statement that the cluster has drafted in `view`, and publishes it.
pub(super) async fn sign(
    client: &mut Client,
    key: &FleetKey,
    view: FleetView,
) -> Result<v1::WriteReply, Failure> {
    let what = "cannot publish the statement for the devices";
    let draft = if view.key == Some(key.public()) { view.draft } else { None };
    let Some(draft) = draft else {
        return Err(Failure::negative(what).because("the cluster has another fleet key now"));
    };
    // The cluster's clock may be behind the one that has numbered the last statement.
    let statement = key.sign(FleetStatement { number: draft.number.max(now_ms()), ..draft });
    write(client, &FleetChange::Statement(statement)).await.context(what)
}

async fn write(client: &mut Client, change: &FleetChange) -> Result<v1::WriteReply, CallError> {
    client.write(Op::Fleet(codec::encode(change))).await
}

async fn unseal(sealed: &[u8], passphrase: &[u8]) -> Option<FleetKey> {
    let (sealed, passphrase) = (sealed.to_vec(), passphrase.to_vec());
    let open = move || age::Key::of(&sealed, &passphrase).and_then(|key| key.open(&sealed));
    FleetKey::from_text(&smol::unblock(open).await.ok()?)
}

/// The file of a key. Its name is derived from the key, so a new cluster in the same folder never
/// overwrites the key of the former one's devices.
fn path(context: &Context, key: &PublicKey) -> PathBuf {
    context.file(&format!("fleet-{}.key", disco_pki::admin_id(&key.0)))
}

fn in_folder(context: &Context, view: &FleetView) -> Result<Option<FleetKey>, Failure> {
    let Some(public) = &view.key else { return Ok(None) };
    let text = read_small(&path(context, public))?;
    let key = text.and_then(|text| FleetKey::from_text(text.as_bytes()));
    Ok(key.filter(|key| key.public() == *public))
}

fn save(context: &Context, key: &FleetKey) -> Result<(), Failure> {
    let path = path(context, &key.public());
    replace_file(&path, key.to_text().as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}
