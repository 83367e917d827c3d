"""What all packages need: errors, atomic files, versions, patches, and facts about the system."""
