//! ExecuteStatement: one native request if the statement names one item, and otherwise a [`Select`].

use std::slice;

use super::capacity::Report;
use super::needs::{Asked, Asker};
use super::page::select::Select;
use super::statement::{ItemAction, Prepared, Source};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::Result;
use crate::json::{ObjectWriter, Params};
use crate::native::NativeReply;
use crate::partiql::Position;

#[derive(Debug)]
struct ExecuteStatement {
    prepared: Prepared,
    consistent: bool,
    report: Report,
    position: Option<Position>,
    /// Whether the statement names one item depends on the schema.
    action: Option<ItemAction>,
    select: Select,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let source = Source::read(params)?;
    let consistent = params.get("ConsistentRead")?.unwrap_or(false);
    let token = params.sized_text("NextToken", 1..=32_768)?;
    let report = Report::read(params)?;
    let limit = params.integer("Limit", 1..=i64::MAX)?.map(|it| it.min(i32::MAX.into()) as u64);
    params.finish()?;
    let prepared = source.parse()?.outside_transaction()?;
    let position = token.map(|it| Position::from_token(&it, prepared.fingerprint)).transpose()?;
    let select = Select::new(&prepared, limit, consistent, report);
    Ok(Box::new(ExecuteStatement { prepared, consistent, report, position, action: None, select }))
}

impl Operation for ExecuteStatement {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        match self.action {
            None if self.prepared.is_select() => self.select.ask(asker, &self.prepared),
            _ => self.prepared.ask(asker, asker.table(0), self.report),
        }
    }

    fn table_names(&self) -> &[String] {
        slice::from_ref(self.prepared.table_name())
    }

    fn index_table_name(&self) -> Option<&String> {
        self.select.index_table_name()
    }

    fn right(&self, _: Option<Right>) -> Option<Right> {
        Some(self.prepared.right())
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let table = &context.tables[0];
        self.action = self.prepared.item_action(table)?;
        match (&self.action, self.position.clone()) {
            (None, position) => {
                self.select.start(context, &self.prepared.statement, position.unwrap_or_default())
            }
            (Some(_), Some(_)) => Err(Position::invalid()),
            (Some(action), None) => {
                let request = action.to_native(table, self.consistent);
                Ok(Next::send(self.report.meter(request, context.indexes_of(table))))
            }
        }
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let Some(action) = &self.action else { return self.select.reply(context, index, reply) };
        let (row, consumed) = self.prepared.result(action, context, reply)?;
        let mut body = ObjectWriter::new();
        body.list("Items", row, |mut row, out| out.append(&mut row));
        self.report.write(&mut body, self.prepared.table_name(), consumed);
        Ok(Next::Done(body.finish()))
    }
}
