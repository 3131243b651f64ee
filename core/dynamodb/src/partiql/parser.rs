//! A recursive-descent parser for statements. Keywords and functions are case-insensitive; names are not.
//!
//! ```text
//!   statement = select | EXISTS "(" select ")" | INSERT INTO name VALUE value
//!             | UPDATE name actions [ where ] [ returning ] | DELETE FROM name [ where ] [ returning ]
//!             | FROM name [ where ] actions [ returning ]
//!   select    = SELECT ( "*" | path, … ) FROM name [ "." name ] [ where ] [ ORDER BY name [ ASC | DESC ], … ]
//!   where     = WHERE condition                 returning = RETURNING ( ALL | MODIFIED ) ( OLD | NEW ) "*"
//!   path      = name { "." name | "[" digits "]" | "[" 'text' "]" }                name = word | "name"
//! ```

use std::fmt::Display;
use std::ops::Range;

use forebay_core::expression::Path;
use forebay_core::item::{Item, Value};
use forebay_core::message::ReturnValues;

use super::lexer::{Token, tokenize};
use super::{Columns, Order, Statement, Verb, compile, malformed};
use crate::error::{Error, Result};
use crate::expression::Node;

/// Bounds the recursion: parentheses, NOT, function calls and the levels of a literal.
const DEPTH_MAX: usize = 64;
/// Words that are names only in quotes.
const KEYWORDS: &str = "AND AS BETWEEN BY DELETE DISTINCT FALSE FROM GROUP HAVING IN INSERT INTO IS JOIN LIKE \
                        LIMIT MISSING NOT NULL OFFSET OR ORDER REMOVE RETURNING SELECT SET TRUE UPDATE VALUE WHERE";
/// What DynamoDB says of these words where a value must stand. It takes some for the start of a construct.
const MISPLACED: [(&str, &str); 10] = [
    ("AND BETWEEN IN IS LIKE OR", "Unexpected operator"),
    ("SELECT", "Unexpected term"),
    ("UPDATE", "Expected identifier for simple path"),
    ("DELETE", "Expected FROM after DELETE"),
    ("VALUES", "Expected LEFT_PAREN for row value constructor"),
    ("DATE", "Expected date string followed by the keyword DATE, found SYMBOL"),
    (
        "TIME",
        "Expected time string followed by the keyword TIME OR TIME WITH TIME ZONE, found SYMBOL",
    ),
    ("CAST", "Missing left parenthesis after cast"),
    ("COUNT SIZE TABLE", "Unexpected keyword"),
    (KEYWORDS, "Unexpected keyword"),
];

/// Parses a statement. Each `?` stands for the next of the `parameters`.
pub(crate) fn parse(text: &str, parameters: Vec<Value>) -> Result<Statement> {
    let tokens = tokenize(text)?;
    let parameters = parameters.into_iter();
    let mut parser = Parser {
        text,
        tokens,
        position: 0,
        parameters,
        depth: 0,
        operators: 0,
        operands: Vec::new(),
    };
    let statement = parser.statement()?;
    parser.finish()?;
    // DynamoDB ignores an INSERT's spare parameters.
    if parser.parameters.len() > 0 && !matches!(statement.verb, Verb::Insert(_)) {
        return Err(parameter_count_mismatch());
    }
    if statement.index.is_some() && !matches!(statement.verb, Verb::Select { .. }) {
        return Err(Error::validation("This operation is not supported on an index"));
    }
    // DynamoDB reports what is wrong with the operands before it looks for the table.
    statement.condition.clone().map(compile).transpose()?;
    Ok(statement)
}

pub(super) struct Parser<'t> {
    text: &'t str,
    tokens: Vec<(Token<'t>, Range<usize>)>,
    /// Of the next token.
    pub(super) position: usize,
    pub(super) parameters: std::vec::IntoIter<Value>,
    depth: usize,
    /// The logical operators so far.
    pub(super) operators: usize,
    /// The top-level attributes that the actions of an UPDATE have read so far.
    pub(super) operands: Vec<String>,
}

/// What all grammars share.
impl<'t> Parser<'t> {
    pub(super) fn peek(&self, ahead: usize) -> &Token<'t> {
        &self.tokens[(self.position + ahead).min(self.tokens.len() - 1)].0
    }

    /// An error that names the line, column and length of the token at `position`.
    pub(super) fn error_at(&self, position: usize, problem: impl Display) -> Error {
        let bytes = self.tokens[position.min(self.tokens.len() - 1)].1.clone();
        let lines = self.text[..bytes.start].split('\n');
        let (line, before) = lines.enumerate().last().unwrap_or_default();
        let (column, length) = (before.chars().count() + 1, self.text[bytes].chars().count());
        Error::validation(format!("{problem} at {}:{column}:{length}", line + 1))
    }

    /// The error for a next token that begins no value, unless it is an ordinary name.
    pub(super) fn misplaced(&self) -> Option<Error> {
        let problem = match self.peek(0) {
            Token::Word(_) => {
                MISPLACED.iter().find(|it| it.0.split(' ').any(|word| self.is_at(word)))?.1
            }
            Token::Name(_) => return None,
            Token::Symbol("=" | "<>" | "!=" | "<" | "<=" | ">" | ">=" | "/" | "%" | "||") => {
                "Unexpected operator"
            }
            _ => "Unexpected term",
        };
        Some(malformed(problem))
    }

    pub(super) fn advance(&mut self) -> Token<'t> {
        let token = self.peek(0).clone();
        self.position += 1;
        token
    }

    /// Whether this symbol or keyword comes next.
    pub(super) fn is_at(&self, text: &str) -> bool {
        matches!(self.peek(0), Token::Word(it) | Token::Symbol(it) if it.eq_ignore_ascii_case(text))
    }

    pub(super) fn accept(&mut self, text: &str) -> bool {
        let is_next = self.is_at(text);
        self.position += usize::from(is_next);
        is_next
    }

    pub(super) fn expect(&mut self, text: &str) -> Result<()> {
        if self.accept(text) { Ok(()) } else { Err(self.expected(text)) }
    }

    pub(super) fn expected(&self, what: &str) -> Error {
        let found = match self.peek(0) {
            Token::Word(text) | Token::Number(text) | Token::Symbol(text) => (*text).to_owned(),
            Token::Name(name) => format!("\"{name}\""),
            Token::Text(text) => format!("'{text}'"),
            Token::End => "the end of the statement".to_owned(),
        };
        malformed(format_args!("Expected {what}, found {found}"))
    }

    pub(super) fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == DEPTH_MAX {
            return Err(malformed(format_args!("More than {DEPTH_MAX} levels of nesting")));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    /// One or more elements, separated by commas.
    pub(super) fn list<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut elements = Vec::new();
        while elements.is_empty() || self.accept(",") {
            elements.push(element(self)?);
        }
        Ok(elements)
    }

    /// Any number of elements, and the symbol that closes them.
    pub(super) fn list_until<T>(
        &mut self,
        close: &str,
        element: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let elements = match self.is_at(close) {
            true => Vec::new(),
            false => self.nested(|parser| parser.list(element))?,
        };
        self.expect(close).map(|()| elements)
    }

    /// Consumes a function's name and opening parenthesis, if they come next. The name is in lower case.
    pub(super) fn accept_function(&mut self) -> Option<String> {
        let (Token::Word(name), Token::Symbol("(")) = (self.peek(0), self.peek(1)) else {
            return None;
        };
        let name = name.to_ascii_lowercase();
        self.position += 2;
        Some(name)
    }

    /// The error for a call of `function`, whose name is the token at `position`.
    pub(super) fn unrecognized(&self, position: usize, function: &str) -> Error {
        self.error_at(position, format_args!("Unrecognized function: {function}"))
    }

    pub(super) fn is_at_name(&self) -> bool {
        match self.peek(0) {
            Token::Word(word) => !KEYWORDS.split(' ').any(|it| it.eq_ignore_ascii_case(word)),
            token => matches!(token, Token::Name(_)),
        }
    }

    fn name(&mut self) -> Result<String> {
        if self.is_at_name() { self.component() } else { Err(self.expected("a name")) }
    }

    /// A name in a place where a keyword has no meaning.
    fn component(&mut self) -> Result<String> {
        let name = match self.peek(0) {
            Token::Word(word) => (*word).to_owned(),
            Token::Name(name) => name.clone(),
            _ => return Err(malformed("Invalid path dot component")),
        };
        self.position += 1;
        not_empty(name)
    }

    pub(super) fn path(&mut self) -> Result<Path> {
        let mut path = Path::attribute(self.name()?);
        loop {
            if self.accept(".") {
                path = path.entry(self.component()?);
            } else if self.accept("[") {
                let sign = if self.accept("-") { "-" } else { "" };
                path = match self.advance() {
                    Token::Text(name) if sign.is_empty() => path.entry(not_empty(name)?),
                    Token::Number(digits) => path.element(list_index(&format!("{sign}{digits}"))?),
                    _ => return Err(Error::validation("Unexpected path component")),
                };
                self.expect("]")?;
            } else {
                return Ok(path);
            }
        }
    }
}

/// The grammar of statements.
impl Parser<'_> {
    fn statement(&mut self) -> Result<Statement> {
        if self.accept("SELECT") {
            self.select()
        } else if self.accept("INSERT") {
            self.insert()
        } else if self.accept("UPDATE") {
            let source = self.target()?;
            self.reject_alias()?;
            let verb = Verb::Update(self.actions()?);
            let condition = self.where_clause()?;
            self.write(source, verb, condition)
        } else if self.accept("FROM") {
            let (source, condition) = (self.source()?, self.where_clause()?);
            let verb = Verb::Update(self.actions()?);
            self.write(source, verb, condition)
        } else if self.accept("DELETE") {
            if !self.accept("FROM") {
                return Err(malformed("Expected FROM after DELETE"));
            }
            let source = self.target()?;
            self.reject_alias()?;
            let condition = self.where_clause()?;
            self.write(source, Verb::Delete, condition)
        } else if self.accept("EXISTS") {
            self.expect("(")?;
            self.expect("SELECT")?;
            let select = self.select()?;
            self.expect(")").map(|()| Statement { verb: Verb::Exists, ..select })
        } else if matches!(self.peek(1), Token::Word(word) if word.eq_ignore_ascii_case("IS")) {
            Err(Error::validation("Unsupported operation: IsType"))
        } else {
            Err(malformed("Expected data manipulation"))
        }
    }

    fn finish(&mut self) -> Result<()> {
        let clauses = ["LIMIT", "OFFSET", "GROUP", "HAVING", "JOIN"];
        if let Some(clause) = clauses.into_iter().find(|clause| self.is_at(clause)) {
            return Err(Error::validation(format!(
                "The statement cannot have the clause {clause}"
            )));
        }
        self.accept(";");
        match self.peek(0) {
            Token::End => Ok(()),
            _ => Err(leftover()),
        }
    }

    fn select(&mut self) -> Result<Statement> {
        let columns = self.list(Parser::column)?;
        if columns.len() > 1 && columns.contains(&None) {
            return Err(malformed(
                "Other expressions may not be present in the select list when '*' is used without dot notation.",
            ));
        }
        self.reject_alias()?;
        self.expect("FROM")?;
        let (table, index) = self.source()?;
        let condition = self.where_clause()?;
        let mut order = Vec::new();
        if self.accept("ORDER") {
            self.expect("BY")?;
            order = self.list(|parser| {
                let attribute = parser.name()?;
                let is_descending = !parser.accept("ASC") && parser.accept("DESC");
                Ok(Order { attribute, is_descending })
            })?;
            if self.is_at("WHERE") {
                return Err(leftover());
            }
            if condition.is_none() {
                return Err(Error::validation("ORDER BY needs a WHERE clause"));
            }
        }
        let verb =
            Verb::Select { columns: Columns::new(columns.into_iter().flatten().collect())?, order };
        Ok(Statement { table, index, verb, condition, returning: ReturnValues::None })
    }

    /// None for `*`.
    fn column(&mut self) -> Result<Option<Path>> {
        match *self.peek(1) == Token::Symbol("(") {
            true => Err(self.error_at(self.position, "Unexpected path component")),
            false => (!self.accept("*")).then(|| self.path()).transpose(),
        }
    }

    fn insert(&mut self) -> Result<Statement> {
        self.expect("INTO")?;
        let start = self.position;
        let (table, index) = self.target()?;
        if index.is_some() {
            return Err(self.error_at(start, "FROM clause may only contain a single table name"));
        }
        if self.is_at_name() && !self.is_at("VALUES") {
            return Err(leftover());
        }
        self.expect("VALUE")?;
        let Value::M(attributes) = self.item()? else {
            return Err(Error::validation("INSERT needs a map as its VALUE, such as {'id': 1}"));
        };
        if self.is_at("RETURNING") {
            return Err(Error::validation("An INSERT cannot have a RETURNING clause"));
        }
        let verb = Verb::Insert(Item(attributes).to_bytes()?);
        Ok(Statement { table, index, verb, condition: None, returning: ReturnValues::None })
    }

    /// The end of an UPDATE or DELETE.
    fn write(
        &mut self,
        (table, index): (String, Option<String>),
        verb: Verb,
        condition: Option<Node>,
    ) -> Result<Statement> {
        let mut returning = ReturnValues::None;
        if self.accept("RETURNING") {
            let scope = self.one_of(["ALL", "MODIFIED"])?;
            let image = self.one_of(["OLD", "NEW"])?;
            self.expect("*")?;
            returning = match (scope, image) {
                ("ALL", "OLD") => ReturnValues::AllOld,
                _ if matches!(verb, Verb::Delete) => {
                    return Err(Error::validation(format!(
                        "Invalid returning clause: RETURNING {scope} {image} *. Only RETURNING ALL OLD * is \
                         allowed in DELETE statements."
                    )));
                }
                ("ALL", _) => ReturnValues::AllNew,
                (_, "OLD") => ReturnValues::UpdatedOld,
                _ => ReturnValues::UpdatedNew,
            };
        }
        Ok(Statement { table, index, verb, condition, returning })
    }

    fn one_of(&mut self, keywords: [&'static str; 2]) -> Result<&'static str> {
        let found = keywords.into_iter().find(|keyword| self.accept(keyword));
        found.ok_or_else(|| self.expected(&keywords.join(" or ")))
    }

    /// The table of a write. DynamoDB parses an index there too.
    fn target(&mut self) -> Result<(String, Option<String>)> {
        if !self.is_at_name() {
            return Err(malformed("Expected identifier for simple path"));
        }
        let table = self.name()?;
        let index = self.accept(".").then(|| self.component()).transpose()?;
        match self.is_at(".") {
            true => {
                Err(Error::validation("A path may contain at most 2 components in the FROM clause"))
            }
            false => Ok((table, index)),
        }
    }

    /// A table, and one of its indexes.
    fn source(&mut self) -> Result<(String, Option<String>)> {
        if !self.is_at_name()
            && let Some(error) = self.misplaced()
        {
            return Err(error);
        }
        let source = self.target()?;
        self.reject_alias().map(|()| source)
    }

    fn reject_alias(&self) -> Result<()> {
        if self.is_at("AS") || self.is_at_name() {
            Err(Error::validation("Aliasing is not supported"))
        } else {
            Ok(())
        }
    }
}

fn leftover() -> Error {
    malformed("Unexpected token after expression")
}

fn not_empty(name: String) -> Result<String> {
    match name.is_empty() {
        true => Err(Error::validation("Path component cannot be an empty string")),
        false => Ok(name),
    }
}

fn list_index(digits: &str) -> Result<u32> {
    crate::expression::list_index(digits).ok_or_else(|| {
        Error::validation(format!(
            "List index is not within the allowable range; index: [{digits}]"
        ))
    })
}

/// Exactly `N` arguments of a function.
pub(super) fn arguments<T, const N: usize>(function: &str, given: Vec<T>) -> Result<[T; N]> {
    given.try_into().map_err(|given: Vec<T>| {
        Error::validation(format!(
            "Incorrect number of operands for operator or function; operator or function: {function}, number of \
             operands: {}",
            given.len()
        ))
    })
}

pub(super) fn needs_path(function: &str) -> Error {
    Error::validation(format!(
        "Operator or function requires a document path; operator or function: {function}"
    ))
}

pub(super) fn parameter_count_mismatch() -> Error {
    Error::validation("Number of parameters in request and statement don't match.")
}
