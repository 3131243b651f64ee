//! Keeps the copies of certificates in line with their one source, the operator's folder of `generate cluster`.

use std::fs;
use std::path::{Path, PathBuf};

use forebay_net::tls::{self, REGION_PREFIX, certificates_in, is_older};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_server::key_file;

use super::{ca, failed, write};

/// The names of the operator's folder, the applications' folder, and the configuration in a server's folder.
pub(crate) const OPERATOR: &str = "certificates";
pub(crate) const CLIENT: &str = "client";
pub(crate) const FILE: &str = "forebay.toml";
const AUTHORITY: &str = "authority.pem";

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| failed(path, error))
}

/// Updates the servers' and the applications' folders beside `source`, if there are any. Returns those that it changed.
/// Unless it `is_forced`, it leaves a folder that has newer files or another CA.
pub(crate) fn update(source: &Path, is_forced: bool) -> Result<Vec<PathBuf>, Failure> {
    let source = &source.canonicalize().map_err(|error| failed(source, error))?;
    let is_generated =
        |it: &&Path| source.ends_with(OPERATOR) && it.join(CLIENT).join(AUTHORITY).exists();
    let Some(cluster) = source.parent().filter(is_generated) else { return Ok(Vec::new()) };
    let entries = fs::read_dir(cluster).map_err(|error| failed(cluster, error))?;
    let mut changed = Vec::new();
    for folder in entries.flatten().map(|it| it.path()) {
        let is_copy = folder.join(FILE).exists() || folder.ends_with(CLIENT);
        if is_copy
            && ca::is_own(&folder.join(AUTHORITY))
            && update_folder(source, &folder, is_forced)?
        {
            changed.push(folder);
        }
    }
    changed.sort();
    Ok(changed)
}

fn update_folder(source: &Path, folder: &Path, is_forced: bool) -> Result<bool, Failure> {
    let mut files = vec![(AUTHORITY.to_owned(), AUTHORITY.to_owned())];
    for installed in ca::holders(folder)? {
        // The applications' client.pem is the source's app.pem.
        let holder =
            |folder: &Path, name: &str| tls::describe(&folder.join(format!("{name}.pem"))).ok()?.0;
        if let Some(own) = holder(folder, &installed)
            && holder(source, &own.1).as_ref() == Some(&own)
        {
            files.extend(
                ["key", "pem"]
                    .map(|end| (format!("{}.{end}", own.1), format!("{installed}.{end}"))),
            );
        }
    }
    if !folder.ends_with(CLIENT) {
        // The servers offer these to the other regions.
        let regions = ca::holders(source)?.into_iter().filter(|it| it.starts_with(REGION_PREFIX));
        files.extend(regions.map(|name| (format!("{name}.pem"), format!("{name}.pem"))));
    }
    let (own_cas, its_cas) = (read(&source.join(AUTHORITY))?, read(&folder.join(AUTHORITY))?);
    let is_related = certificates_in(&own_cas).iter().any(|it| its_cas.contains(it));
    let goes_back = |(from, to): &(String, String)| {
        let texts = read(&source.join(from)).ok().zip(read(&folder.join(to)).ok());
        texts.is_some_and(|(own, its)| is_older(&own, &its, to == AUTHORITY))
    };
    if !is_forced && (!is_related || files.iter().any(goes_back)) {
        let advice =
            "has newer certificates or another CA, and stays; --update-folders overwrites it";
        console::note(&format!("{} {advice}", folder.display()));
        return Ok(false);
    }
    let mut has_changed = false;
    for (from, to) in files {
        let text = read(&source.join(from))?;
        if read(&folder.join(&to)).ok().as_ref() != Some(&text) {
            write(&folder.join(&to), &text, to.ends_with(".key"))?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// Copies a rotated key file over those in the other folders of `generate cluster`, if it is in one. A file with a key
/// that `rotated` lacks stays, because that key may be the only one for some objects.
pub(crate) fn update_keys(rotated: &Path) -> Result<(), Failure> {
    let rotated = &rotated.canonicalize().map_err(|error| failed(rotated, error))?;
    let is_generated = |it: &&Path| it.join(CLIENT).join(AUTHORITY).exists();
    let Some(cluster) = rotated.ancestors().nth(2).filter(is_generated) else { return Ok(()) };
    let (ids, text) = (key_file::read(rotated)?.ids(), read(rotated)?);
    let entries = fs::read_dir(cluster).map_err(|error| failed(cluster, error))?;
    let copies = entries.flatten().map(|it| it.path().join(key_file::NAME));
    for copy in copies.filter(|it| it.exists() && it != rotated) {
        if key_file::read(&copy).is_ok_and(|keys| keys.ids().iter().all(|it| ids.contains(it))) {
            write(&copy, &text, true)?;
            console::note(&format!("updated {}", copy.display()));
        } else {
            console::note(&format!(
                "{} has other keys or is unreadable, and stays",
                copy.display()
            ));
        }
    }
    Ok(())
}

/// Fails if copying `folder` over `installed` would undo a renewal, or a rotation of the CA or of the cluster key.
pub(crate) fn check_replaces(folder: &Path, installed: &Path) -> Result<(), Failure> {
    let files = ca::holders(folder)?.into_iter().map(|name| format!("{name}.pem"));
    let mut newer = Vec::new();
    for file in files.chain([AUTHORITY, key_file::NAME].map(str::to_owned)) {
        let (own, theirs) = (folder.join(&file), installed.join(&file));
        let is_outdated = match file.as_str() {
            _ if !own.exists() || !theirs.exists() => false,
            key_file::NAME => lacks_newest_key(&own, &theirs)?,
            _ => is_older(&read(&own)?, &read(&theirs)?, file == AUTHORITY),
        };
        newer.extend(is_outdated.then_some(file));
    }
    if newer.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{} has a newer {}. Update the server's folder, for certificates with `forebay certs cluster/certificates \
         --update-folders`. To go back on purpose, delete the newer files first",
        installed.display(),
        newer.join(", ")
    );
    Err(Failure::new(Exit::Usage, message))
}

fn lacks_newest_key(own: &Path, installed: &Path) -> Result<bool, Failure> {
    let (own, installed) = (key_file::read(own)?.ids(), key_file::read(installed)?.ids());
    Ok(installed.last().is_some_and(|it| !own.contains(it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued_in(year: i32) -> String {
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn a_folder_replaces_only_the_same_or_an_earlier_step_of_a_rotation() {
        let [old, new] = [2020, 2021].map(issued_in);
        let authorities = vec![old.clone(), format!("{new}{old}"), new.clone()];
        for (file, steps) in [(AUTHORITY, authorities), ("a.pem", vec![old, new])] {
            let [own, installed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            for (step, text) in steps.iter().enumerate() {
                fs::write(own.path().join(file), text).unwrap();
                for (installed_step, text) in steps.iter().enumerate() {
                    fs::write(installed.path().join(file), text).unwrap();
                    assert_eq!(
                        check_replaces(own.path(), installed.path()).is_ok(),
                        step >= installed_step
                    );
                }
            }
        }
    }

    #[test]
    fn a_folder_does_not_replace_a_rotated_cluster_key() {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [&old, &new].map(|it| it.path().join(key_file::NAME));
        key_file::create(&first, false).unwrap();
        key_file::copy(&first, &second).and_then(|()| key_file::rotate(&second)).unwrap();
        check_replaces(new.path(), old.path()).unwrap();
        check_replaces(old.path(), new.path()).unwrap_err();
    }
}
