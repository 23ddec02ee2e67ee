//! The option `--source`. A command that has it sees no other source, and so cannot change one.

use crate::failure::Failure;
use crate::service::Service;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Scoped<A: clap::Args> {
    #[command(flatten)]
    pub(crate) args: A,
    /// Only these sources; separate several by commas. `default` is the one without a name
    #[arg(long, global = true, value_name = "NAME", value_delimiter = ',')]
    source: Vec<String>,
}

impl<A: clap::Args> Scoped<A> {
    pub(crate) fn narrow(&self, service: Service) -> Result<Service, Failure> {
        if self.source.is_empty() {
            return Ok(service);
        }
        Ok(Service::new(&service.settings.only_sources(&self.source)?))
    }
}
