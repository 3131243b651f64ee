//! How many deletions are in flight.

use futures_util::FutureExt as _;

use super::*;

type Response<'a, T> = LocalBoxFuture<'a, Result<T, ObjectError>>;

/// Counts deletions, which never end.
struct Hanging(Box<dyn Objects>, Cell<usize>);

impl Objects for Hanging {
    fn put<'a>(&'a self, path: &'a str, bytes: Vec<u8>) -> Response<'a, ()> {
        self.0.put(path, bytes)
    }

    fn get<'a>(&'a self, path: &'a str) -> Response<'a, Vec<u8>> {
        self.0.get(path)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Response<'a, Vec<Entry>> {
        self.0.list(folder)
    }

    fn delete<'a>(&'a self, _: &'a str) -> Response<'a, ()> {
        self.1.set(self.1.get() + 1);
        Box::pin(std::future::pending())
    }

    fn deletions_max(&self) -> usize {
        self.0.deletions_max()
    }
}

#[test]
fn only_a_directorys_objects_are_deleted_one_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Bucket::create(&Location::new(dir.path().to_str().unwrap())).unwrap();
    let stores: [Box<dyn Objects>; 2] = [Box::new(directory), Box::new(MemoryObjects::default())];
    let in_flight = stores.map(|objects| {
        // Without a tokio runtime, a directory's requests end at once.
        for number in 0..10 {
            objects.put(&format!("work/{number}"), vec![1]).now_or_never().unwrap().unwrap();
        }
        let objects = Rc::new(Hanging(objects, Cell::new(0)));
        let store = store::CheckedStore::new(objects.clone(), Rc::new(Frozen::default()));
        assert!(store.clear_tree("work").now_or_never().is_none());
        objects.1.get()
    });
    assert_eq!(in_flight, [1, 10]);
}
