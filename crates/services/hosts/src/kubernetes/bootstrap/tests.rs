//! The bootstrap of three nodes, with faults before and after each call.

use super::*;
use std::cell::RefCell;

const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The pod keeps its note.
    KillContainer,
    ReplacePod,
    DeleteSecret,
    /// The pod stalls while the others work.
    Stall,
    DeleteSecretAndStall,
}

const FAULTS: [Fault; 5] =
    [Fault::KillContainer, Fault::ReplacePod, Fault::DeleteSecret, Fault::Stall, Fault::DeleteSecretAndStall];

#[derive(Default)]
struct Node {
    stage: Option<Stage>,
    note: Option<Note>,
    is_password_pending: bool,
    is_busy: bool,
}

#[derive(Default)]
struct Model {
    nodes: [Node; 3],
    secret: Secret,
    founder: Option<usize>,
    password: String,
    retired: Vec<String>,
    step: usize,
    faults: Vec<(usize, Fault)>,
}

struct Pod<'a> {
    model: &'a RefCell<Model>,
    index: usize,
}

/// One round of each pod that is not in one. Every member thinks that it leads.
fn run_pods(model: &RefCell<Model>) {
    for index in 0..NAMES.len() {
        if !std::mem::replace(&mut model.borrow_mut().nodes[index].is_busy, true) {
            let pod = Pod { model, index };
            let _ = enter(&pod).and_then(|()| keep_secret(&pod, true, "id".to_owned(), "servers".to_owned()));
            model.borrow_mut().nodes[index].is_busy = false;
        }
    }
}

impl Pod<'_> {
    fn inject_fault(&self) -> Result<()> {
        let mut model = self.model.borrow_mut();
        model.step += 1;
        let Some(&(_, fault)) = model.faults.iter().find(|(step, _)| *step == model.step) else { return Ok(()) };
        match fault {
            Fault::DeleteSecret | Fault::DeleteSecretAndStall => model.secret = Secret::default(),
            Fault::ReplacePod => model.nodes[self.index].note = None,
            Fault::KillContainer | Fault::Stall => {}
        }
        drop(model);
        match fault {
            Fault::KillContainer | Fault::ReplacePod => bail!("killed"),
            Fault::Stall | Fault::DeleteSecretAndStall => run_pods(self.model),
            Fault::DeleteSecret => {}
        }
        Ok(())
    }

    fn call<T>(&self, effect: impl FnOnce(&mut Model) -> T) -> Result<T> {
        let value = effect(&mut self.model.borrow_mut());
        self.inject_fault().map(|()| value)
    }
}

impl World for Pod<'_> {
    fn node(&self) -> &str {
        NAMES[self.index]
    }

    fn stage(&self) -> Result<Stage> {
        self.call(|model| model.nodes[self.index].stage.clone().unwrap_or(Stage::Empty))
    }

    fn set_stage(&self, stage: &Stage) -> Result<()> {
        self.call(|model| model.nodes[self.index].stage = Some(stage.clone()))
    }

    fn set_note(&self, note: Note) -> Result<()> {
        self.call(|model| model.nodes[self.index].note = Some(note))
    }

    fn notes(&self) -> Result<Vec<(String, Option<Note>)>> {
        self.call(|model| NAMES.iter().zip(&model.nodes).map(|(name, node)| ((*name).to_owned(), node.note)).collect())
    }

    fn check_new_cluster(&self) -> Result<()> {
        Ok(())
    }

    fn secret(&self) -> Result<Secret> {
        self.call(|model| model.secret.clone())
    }

    fn write_secret(&self, secret: &Secret) -> Result<Secret> {
        self.call(|model| {
            ensure!(model.secret.version == secret.version);
            model.secret = Secret { version: model.step.to_string(), ..secret.clone() };
            Ok(model.secret.clone())
        })?
    }

    fn new_password(&self) -> String {
        format!("{}{}", self.node(), self.model.borrow().step)
    }

    fn create_cluster(&self, password: &str) -> Result<(String, String)> {
        self.call(|model| {
            match model.founder.replace(self.index) {
                Some(founder) => assert_eq!(founder, self.index, "a second cluster after {:?}", model.faults),
                None => password.clone_into(&mut model.password),
            }
            ("id".to_owned(), "servers".to_owned())
        })
    }

    fn authenticate(&self, secret: &Secret) -> Result<()> {
        self.call(|model| {
            ensure!(model.password == secret.password);
            model.nodes[self.index].stage = Some(Stage::Used);
            Ok(())
        })?
    }

    fn set_password(&self, password: &str) -> Result<()> {
        self.call(|model| {
            if model.password != password {
                ensure!(model.retired.iter().all(|retired| retired != password));
                model.retired.push(std::mem::replace(&mut model.password, password.to_owned()));
            }
            Ok(())
        })?
    }

    fn is_password_pending(&self) -> bool {
        self.model.borrow().nodes[self.index].is_password_pending
    }

    fn set_password_pending(&self, is_pending: bool) -> Result<()> {
        self.call(|model| model.nodes[self.index].is_password_pending = is_pending)
    }
}

/// Runs the pods until the faults are over, and some rounds more.
fn settle(model: Model) -> Model {
    let last = model.faults.last().map_or(0, |(step, _)| *step);
    let model = RefCell::new(model);
    while model.borrow().step < last {
        run_pods(&model);
    }
    (0..4).for_each(|_| run_pods(&model));
    model.into_inner()
}

fn assert_complete(model: &Model) {
    assert!(model.nodes.iter().all(|node| node.stage == Some(Stage::Member)), "{:?}", model.faults);
    assert!(model.secret.cluster == "id" && model.secret.password == model.password, "{:?}", model.faults);
}

#[test]
fn any_two_faults_leave_one_cluster_whose_password_is_in_the_secret() {
    // Without faults, all nodes have joined by then.
    const STEPS: usize = 36;
    for first_step in 1..STEPS {
        for second_step in first_step + 1..first_step + STEPS {
            for (first, second) in FAULTS.iter().flat_map(|first| FAULTS.map(|second| (*first, second))) {
                let faults = vec![(first_step, first), (second_step, second)];
                assert_complete(&settle(Model { faults, ..Model::default() }));
            }
        }
    }
}

#[test]
fn no_cluster_is_created_beside_a_node_that_is_used_or_has_not_answered() {
    for node in [Node { stage: Some(Stage::Used), ..Node::default() }, Node { is_busy: true, ..Node::default() }] {
        let model = settle(Model { nodes: [Node::default(), Node::default(), node], ..Model::default() });
        assert!(model.founder.is_none() && model.secret == Secret::default());
    }
}

#[test]
fn a_wiped_founder_joins_even_without_the_secret() {
    let mut model = settle(Model::default());
    let founder = model.founder.replace(usize::MAX).unwrap();
    model.nodes[founder] = Node::default();
    model.secret = Secret::default();
    assert_complete(&settle(model));
}

#[test]
fn a_password_that_the_administrator_has_put_in_the_secret_is_used() {
    let secret = Secret { version: "0".to_owned(), password: "chosen".to_owned(), ..Secret::default() };
    assert_eq!(settle(Model { secret, ..Model::default() }).password, "chosen");
}

#[test]
fn a_secret_that_is_restored_with_only_a_password_keeps_it_through_a_fault_at_any_step() {
    for password in [settle(Model::default()).password, "chosen".to_owned()] {
        for step in 1..12 {
            for fault in [Fault::KillContainer, Fault::Stall] {
                let model = settle(Model::default());
                let secret = Secret { version: "0".to_owned(), password: password.clone(), ..Secret::default() };
                let model = settle(Model { secret, faults: vec![(model.step + step, fault)], ..model });
                assert_complete(&model);
                assert_eq!(model.password, password);
            }
        }
    }
}
