//! Claims of copies that the simulator cannot make, against a model of the system group.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::{Archive, ClusterId, Error, JobRecords, LocalBoxFuture, Runtime};
use forebay_core::archive::{ArchiveCommand, ArchiveState, Claim, Claims, ClusterArchive};

use super::model::TABLE;
use super::world::World;
use super::{PATIENCE, Setup, expire_folder};
use crate::archiver::{Admin, Shards, claiming};
use crate::{CallError, Reply, Request, Transport};

const FOLDER: ClusterId = ClusterId([1; 16]);
const TOKEN: u64 = 7;

struct System {
    world: Rc<World>,
    claims: RefCell<Claims>,
    has_forked: Cell<bool>,
}

impl Transport for System {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], 1))]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.own_shards()
    }

    fn call<'a>(
        &'a self,
        _: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        let Request::Admin(json) = request else { panic!("a claim has sent {request:?}") };
        let mut claims = self.claims.borrow_mut();
        match serde_json::from_slice::<Admin<ArchiveCommand>>(json).unwrap() {
            Admin::Archive(ArchiveCommand::Claim { checked, .. }) => {
                claims.draw(TOKEN, self.world.next_micros(), checked);
            }
            Admin::Archive(ArchiveCommand::Fork { .. }) => self.has_forked.set(true),
            Admin::Archive(_) => {}
        }
        let archive = Some(ClusterArchive {
            cluster_id: if self.has_forked.get() { [2; 16] } else { FOLDER.0 },
            started_by: [0; 16],
            is_on: true,
            settings: Default::default(),
            ancestors: Vec::new(),
            claims: Claims::default(),
        });
        let state =
            ArchiveState { archive, claims: Some(claims.clone()), ..ArchiveState::default() };
        let reply = Reply::Admin(serde_json::to_vec(&Admin::Archive(state)).unwrap());
        Box::pin(std::future::ready(Ok(reply)))
    }
}

/// A cluster, and a function that has it write a segment.
fn cluster(world: &Rc<World>) -> (Rc<System>, impl Fn() -> Result<u64, Error>) {
    let system = Rc::new(System {
        world: world.clone(),
        claims: RefCell::default(),
        has_forked: false.into(),
    });
    let shards = Rc::new(Shards::new(FOLDER, system.clone(), world.clone()));
    let archive = claiming(Archive::new(world.clone(), world.clone()), shards);
    let path = format!("{FOLDER}/tables/1/log/1");
    (system, move || world.block_on(archive.store.put_verified(&path, b"records")))
}

#[test]
fn a_copy_of_a_running_machine_forks_although_it_has_the_same_token() {
    let world = Rc::new(World::new(2));
    let (system, write) = cluster(&world);
    write().unwrap();
    let snapshot = system.claims.borrow().clone();
    write().unwrap();
    system.claims.replace(snapshot);
    assert!(write().is_err() && system.has_forked.get());
}

#[test]
fn a_copy_overwrites_no_rights_and_ends_no_transfer_of_its_original() {
    let world = Rc::new(World::new(4));
    let (copy, _) = cluster(&world);
    cluster(&world).1().unwrap();
    let shards = Rc::new(Shards::new(FOLDER, copy, world.clone()));
    let archive = claiming(Archive::new(world.clone(), world.clone()), shards);
    let is_refused = |result| matches!(result, Err(Error::Unclaimed(_)));
    assert!(is_refused(world.block_on(archive.folder(FOLDER).put_rights(1, &"rights"))));
    for kind in ["export", "import"] {
        let records = JobRecords::new(&archive, FOLDER, kind);
        assert!(is_refused(world.block_on(records.end("1", &"failed"))));
    }
}

#[test]
fn an_adopted_folder_expires_a_retention_after_its_last_claim_and_keeps_its_backups() {
    let setup = Setup::new(3);
    let Setup { archive, world, .. } = &setup;
    setup.run(async |_| {
        setup.settle().await;
        setup
            .finish(&archive.begin_backup(setup.table().await, "kept", None).await.unwrap())
            .await
            .unwrap();
    });
    world.block_on(async {
        world.sleep(2 * PATIENCE).await;
        archive
            .folder(TABLE.cluster)
            .put_claim(Claim { micros: world.now_micros(), ..Claim::default() })
            .await
            .unwrap();
        for expected in [setup.paths("/tables/"), Vec::new()] {
            expire_folder(archive, TABLE.cluster, PATIENCE).await.unwrap();
            assert_eq!(setup.paths("/tables/"), expected);
            world.sleep(2 * PATIENCE).await;
        }
        archive.backups(None).await.unwrap()[0].verify(archive).await.unwrap();
    });
}
