//! An installation that nobody watches: it harms no server, gets ahead by itself, and asks for an
//! operator only when it needs one.

mod causes;
mod dumps;
mod idle;
mod init;
mod life;
mod long_report;
mod maintenance;
mod outages;
mod quiet;
mod readers;
mod restored;
mod silent_proxy;
mod site;
mod staging;
