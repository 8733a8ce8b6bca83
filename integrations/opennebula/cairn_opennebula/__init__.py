"""The OpenNebula datastore and transfer drivers for Cairn."""
