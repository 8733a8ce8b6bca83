//! Administrative operations that the command line and the REST API share.
