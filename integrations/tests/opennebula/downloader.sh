#!/bin/sh
# Stands in for OpenNebula's downloader, for local files.
exec cp -- "$@"
