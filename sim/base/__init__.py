"""For all other folders of sim/: virtual time, links, disks, keys and patches."""
