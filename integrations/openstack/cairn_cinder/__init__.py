"""The OpenStack Cinder driver for Cairn."""
