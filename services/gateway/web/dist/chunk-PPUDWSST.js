import{e as o}from"./chunk-4RCCBBG6.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
